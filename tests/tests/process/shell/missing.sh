# shellcheck shell=bash
# A failed command in a pipe, or an empty variable, doesn't erase a value.
synod put k kept
true | ends 2 synod put k
ends 2 synod put k --if-value kept </dev/null
prints kept synod get k
synod put k ''
prints '' synod get k
echo | synod put k

# Reads whose results exceed a response don't look like reads that found nothing.
for n in {1..9}; do head -c 1000000 /dev/zero | synod put "large/$n"; done
ends 4 synod txn 'then put k written' 'then list large/'
grep 'the conditions held; revision' said
prints written synod get k
ends 4 synod txn 'if absent k' 'else list large/' --output json
ends 0 synod txn 'then get k' 'else list large/'
ends 1 synod txn 'if absent k' 'then list large/'
