#!/usr/bin/env bash
# Cargo runs programs through this (.cargo/config.toml). A program of tests gets limits of time and memory, so that a
# test which fails can't run for ever or stop the machine. SYNOD_TEST_MINUTES sets another time; 0 is no limit.
case $1 in
# In CI, the last two may have to wait until the first is over.
*/deps/process-* | */deps/synod_model-* | */deps/simulation-*) minutes=40 gibibytes=8 ;;
*/deps/virtual_time-* | */deps/synod_view-*) minutes=20 gibibytes=8 ;;
*/deps/*) minutes=5 gibibytes=4 ;;
*) exec "$@" ;;
esac
minutes=${SYNOD_TEST_MINUTES:-$minutes}
unset SYNOD_TEST_MINUTES
# This fails only where the limit is lower already.
ulimit -S -d $((gibibytes << 20)) 2>/dev/null
timeout --foreground --kill-after 10 "${minutes}m" "$@"
code=$?
[ $code != 124 ] || echo "${1##*/} timed out after $minutes minutes; if no test hangs, raise SYNOD_TEST_MINUTES" >&2
exit $code
