# Conditions.
ends 1 synod put k one --if-value ''
synod put k one --if-absent
ends 1 synod put k two --if-absent
synod put k two --if-value one --if-revision 1
ends 1 synod put k three --if-value two --if-revision 1
ends 1 synod delete k --if-value one
ends 2 synod delete k --prefix --if-value two
synod delete k --if-revision 2

# Waiting.
synod get k --until up >got & waiting=$!
ends 1 synod get k --wait 200ms
synod put k starting
prints '' ends 1 synod get k --until up --wait 0.2
prints starting synod get k --wait 0
synod put k up
wait $waiting
prints up cat got

# Scripts.
printf '\357\273\277# it'\''s a script\r\nput c #fff # white\r\n\r\nget c\nget none\nfly\nget k' >lines
prints '#fff' ends 1 synod <lines
grep 'line 5 failed' said
prints $'#fff\nup' ends 1 synod --keep-going <lines
grep 'line 6 failed with exit code 2' said
printf 'put k\nput k v\n' | ends 2 synod
printf 'lock l -- cat\nget k\n' | prints up synod
ends 2 synod </dev/null

# Durations.
for time in 5400 90m 1.5h 1h30m 5400000ms; do ends 0 synod lease grant $time; grep ' 5400 s' said; done
for time in 0 1500ms 1h30 5x m nan ''; do ends 2 synod lease grant "$time"; done

# Mistakes.
printf '\357\273\277# free?\r\nif absent k # no\r\nthen put k v\r\n' | ends 1 synod txn
ends 2 synod txn 'then put k "New'
printf 'then put k \344' | ends 2 synod txn
printf 'name = "x"\n# M\374nchen\n' >latin.toml
ends 2 synod --cluster latin.toml status
grep 'line 2 (`# M' said
printf 'name = x%09999d\n' 0 >long.toml
ends 2 synod --cluster long.toml status
(($(wc -c <said) < 2000))

# A cluster that is down isn't a lock that is taken, nor a key that is missing.
export SYNOD_CLUSTER=~/.local/share/synod/dev/cluster.toml
kill $supervisor
wait $supervisor
synod get k --wait 1m --deadline-ms 300 & waiting=$!
ends 3 synod lock l --no-wait --deadline-ms 100 -- true
ends 3 synod incr n --deadline-ms 100
ends 3 synod get k --wait 300ms --deadline-ms 100
up
wait $waiting
