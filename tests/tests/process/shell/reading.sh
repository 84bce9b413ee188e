words() { "$@" | xargs; }
printf 'put %s %s\n' a 1 b 2 c 3 a 4 a 5 | synod

# A backup reads like its cluster.
synod backup saved
ends 1 synod backup saved
for from in '' --backup=saved; do
    prints 'a 5 b 2' words synod list --limit 2 $from
    prints 'c b' words synod list --limit 2 --reverse --keys $from
    prints 'b 2' words synod list b..c $from
    prints 2 synod list --count --limit 2 $from
    prints 5 ends 0 synod get a --verbose $from
    grep 'revision 1, modified at 5, version 3' said
    ends 1 synod get d $from
done

# The past.
log() { ends 0 synod log "$@" | cut -f1,3- | xargs; }
prints 4 synod get a --revision 4
synod delete a
prints '6 delete 5 put 5 4 put 4 1 put 1' log a
[ ! -s said ]
prints '6 delete 5 put 5' log a -n 2
synod log b --output json | grep '"value":"2"'
ends 1 synod log d
prints 'put a 5 5 delete a 6' words synod watch a --after 4 --count 2 -- sh -c 'echo $SYNOD_CHANGE $SYNOD_KEY $SYNOD_REVISION $(cat)'
ends 1 synod watch a --after 4 --count 1 -- false
grep -e '--after 4' said
synod compact 6
prints '6 delete' log a
grep 'no longer in the history' said

# Why nothing was done.
why() { ends "$1" synod delete "${@:3}"; grep "$2" said; }
why 0 "didn't exist" a --if-absent
why 1 "doesn't exist" a --if-version 1
why 1 'different value' b --if-value 3
why 1 'at revision 2' b --if-revision 3
why 1 'has version 1' b --if-version 2
why 1 '^0 deleted' a --prefix
why 0 '^1 deleted' b --prefix
prints -2 ends 0 synod incr c -5 --log debug
grep 'session opened' said

# What is taken from users is gone.
printf '%s\n' 'role add r' 'role add s' 'user add u' 'user add v' 'user give u r' 'user give u s' 'user take u r' \
    'user remove v' 'role remove r' 'role grant s write k' | synod
prints 'u s' words synod user list
prints 's write k' words synod role list
echo | ends 1 synod user password u

# No prompt whose output goes to a file. After a lock, signals act as they did before.
ends 2 script -qec 'synod >file' /dev/null
printf 'lock l -- true\nwatch x\n' >lines
env --default-signal synod <lines 2>watching & script=$!
soon grep -q watching watching
kill -HUP $script
ends 129 wait $script
