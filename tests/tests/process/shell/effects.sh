# shellcheck shell=bash
# Only the first of two equal commands has an effect. Both succeed, and name their cluster.
twice() {
    ends 0 synod "$@"; [ "$(grep -c 'nothing to do' said)" = 0 ]
    ends 0 synod "$@"; grep 'nothing to do' said; grep 'cluster "dev"' said
}
for value in 1 2 3; do synod put key $value; done
twice compact 2
twice compact 3
twice lease revoke "$(synod lease grant 10m)"
synod user add root; synod role add app
twice user give root root
twice role grant app read app/
twice role grant app write app/
SYNOD_ALLOW_OPEN_PORT=1 twice user login on
twice user login off
