# What the scripts beside this file begin with.
set -o pipefail
export PATH=$PWD/target/release:$PATH SYNOD_DEADLINE_MS=30s

soon() { for _ in {1..600}; do "$@" && return; sleep 0.05; done 2>/dev/null; false; }
# ends CODE COMMAND..: leaves its messages in the file `said`.
ends() { local code=0; "${@:2}" 2>said || code=$?; cat said >&2; [ $code = "$1" ]; }
prints() { local printed; printed=$("${@:2}"); [ "$printed" = "$1" ]; }
up() { : >up.log; synod-supervisor up --dev >up.log & supervisor=$!; soon grep -q ^ready up.log; }

up
