# A command that leaves an orphan in another session, which ignores signals. All its processes share a file lock, so
# `flock -n` succeeds only once the last of them has ended.
cat >job <<'END'
exec 9>"$1.alive"
flock 9
(trap '' TERM HUP; setsid sh -c 'echo $$ >"$0.orphan"; exec sleep 100' "$1" &)
until [ -s "$1.orphan" ]; do sleep 0.05; done
echo $PPID >"$1.guard"
[ "$1" = done ] || sleep 100
END
alone() { synod lock "$1" --wait 1m -- flock -n "$1.alive" true; }
is_in() { grep -q "^State:.$1" "/proc/$2/status"; }

# ending NAME TTL CODE WHAT-HAPPENS
ending() {
    setsid env --default-signal synod lock "$1" --ttl "$2" -- sh job "$1" & local holder=$! code=0
    soon test -s "$1.guard"
    eval "$4"
    alone "$1"
    [ "$1" != stopped ] || kill -CONT $holder
    wait $holder || code=$?
    [ $code = "$3" ]
}
cases=()
at_once() { "$@" & cases+=($!); }
at_once ending done 1h 0 :
at_once ending term 1h 143 'kill $holder'
at_once ending hup 1h 129 'kill -HUP $holder'
at_once ending quit 1h 131 'kill -QUIT $holder'
at_once ending killed 5 137 'kill -KILL -- -$holder'
at_once ending stopped 5 75 'kill -STOP $holder'
at_once ending guard 1h 75 'kill -KILL $(cat guard.guard)'
at_once ending deleted 1h 75 'synod delete --prefix deleted/; soon flock -n deleted.alive true'

# Whoever gives up leaves the line, and under nohup a closed terminal changes nothing.
nohup synod lock taken --ttl 1h -- sh -c 'touch held; until [ -e enough ]; do sleep 0.05; done' & holder=$!
soon test -e held
kill -HUP $holder
ends 73 synod lock taken --no-wait --ttl 1h -- false
ends 73 synod lock taken --wait 200ms --ttl 1h -- false
touch enough
wait $holder
synod lock taken --no-wait -- true
ends 1 synod lock taken -- ./missing

# In a terminal: the command reads from it, Ctrl-Z stops all, `fg` goes on, and then the terminal is closed.
mkfifo keyboard
exec 8<>keyboard
env --default-signal script -qfc 'bash --norc -i' /dev/null <keyboard >screen & terminal=$!
echo "synod lock typed --ttl 1h -- sh -c 'touch reads; read name; sh job \$name'" >&8
soon test -e reads
echo typed >&8
soon test -s typed.guard
printf '\032' >&8
soon grep -q Stopped screen
grep "The lock isn't being renewed" screen
soon is_in T "$(cat typed.orphan)"
echo fg >&8
soon is_in S "$(cat typed.orphan)"
kill -KILL $terminal
alone typed

for case in "${cases[@]}"; do wait "$case"; done
