#!/usr/bin/env bash
# Everything that must hold before a change goes in; CI runs scripts/test.sh and then this. Needs a Rust toolchain and a C linker, and installs
# what is missing of them where it can. Works on a clean clone and from any directory; CARGO_TARGET_DIR is respected.
#   scripts/check.sh                all steps
#   scripts/check.sh fmt clippy     only these (fmt lint deny clippy doc client test)
#   scripts/check.sh count          on request: prints what a put and a get cost; needs a release build, and judges nothing
#   scripts/check.sh page           on request: synod-view for browsers, macOS and Windows, and the test of its site
#   scripts/check.sh msrv           on request: the oldest supported Rust compiles the workspace, with and without Cargo.lock
#   scripts/check.sh package        on request: the crates can be packaged, and the packaged client works
#   scripts/check.sh chart          on request: the Helm chart renders, refuses what it should, and keeps its released names
#   scripts/check.sh advisories     on request: no dependency has a known vulnerability; fetches RustSec's database
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1

# The chart is compared with that of the last release.
released=0d484502
# Files that this commit lacks are linted.
unlinted=15f95a26
# Tools that this script installs outlive the clone, because some take minutes to compile. Those on PATH come first.
tools=${XDG_CACHE_HOME:-$HOME/.cache}/synod/tools
PATH=$PATH:$tools/bin

say() { printf '== %s\n' "$*"; }

fail() {
    say "FAILED: $*"
    exit 1
}

# Installs packages of the distribution. Calls take turns, since one may run in the background.
install() {
    command -v apt-get >/dev/null || return 1
    local as_root=()
    [ "$(id -u)" = 0 ] || as_root=(sudo)
    {
        # A service that a package starts must not inherit this lock, or that of .ci/run.
        flock 9 && "${as_root[@]}" apt-get update -q && "${as_root[@]}" apt-get install -qy --no-install-recommends "$@" 8<&- 9<&-
    } 9<scripts/check.sh
}

# What the tests of real processes need of the distribution; each only if it is missing.
prepare_processes() {
    if ! command -v chromedriver >/dev/null; then
        say "no browser for the tests of synod-view: installing Chromium"
        install chromium chromium-driver || say "Chromium could not be installed: these tests will be skipped, or fail in CI"
    fi
    if ! command -v etcd >/dev/null || ! command -v etcdctl >/dev/null; then
        say "no etcd to compare the gateway with: installing it"
        install etcd-server etcd-client || say "etcd could not be installed: these tests will be skipped, or fail in CI"
    fi
    if ! command -v openssl >/dev/null || ! command -v curl >/dev/null; then
        say "no openssl or curl for the tests of etcd's flags and certificates: installing them"
        install openssl curl || say "openssl and curl could not be installed: these tests will be skipped, or fail in CI"
    fi
    if ! command -v promtool >/dev/null; then
        say "no promtool to check alerts with: installing Prometheus"
        install prometheus || say "Prometheus could not be installed: these tests will be skipped, or fail in CI"
    fi
}

# The linker comes from the distribution, formatter and linter through rustup; each only if it is missing.
prepare() {
    if ! command -v cc >/dev/null; then
        say "no C linker: installing gcc"
        install gcc libc6-dev || fail "gcc could not be installed: install gcc or clang, then run this again"
    fi
    command -v cargo >/dev/null || fail "cargo not found: install Rust (https://rustup.rs), then run this again"
    local component
    for component in rustfmt clippy; do
        if ! cargo "${component/rustfmt/fmt}" --version >/dev/null 2>&1; then
            say "installing $component"
            rustup component add "$component" || fail "$component could not be installed: install it, then run this again"
        fi
    done
}

# Runs these checks on what Synod is built from. A missing cargo-deny comes ready from conda-forge if that is at hand, or is compiled.
deny() {
    local PATH=$PATH:$tools/deny/bin
    command -v cargo-deny >/dev/null ||
        { command -v micromamba >/dev/null && micromamba create -qy -p "$tools/deny" -c conda-forge cargo-deny; } ||
        CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --debug --root "$tools" cargo-deny@0.19.0 || return
    cargo deny --locked check --hide-inclusion-graph --allow duplicate "$@"
}

# The minimum supported Rust version comes from conda-forge if that is at hand, or through rustup.
msrv() {
    local version rust
    version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    rust=$tools/rust-$version
    if [ -x "$rust/bin/cargo" ] || { command -v micromamba >/dev/null && micromamba create -qy -p "$rust" -c conda-forge "rust=$version"; }; then
        PATH=$rust/bin:$PATH scripts/msrv.sh
    else
        rustup toolchain install --profile minimal --no-self-update "$version" && rustup run "$version" scripts/msrv.sh
    fi
}

# Fails unless the history has this commit. A shallow clone or a source archive hasn't.
need_commit() {
    git cat-file -e "$1^{commit}" 2>/dev/null ||
        fail "this step needs commit $1: run it in a clone with the whole history (git fetch --unshallow)"
}

# Installs a program of PyPI, in an environment of its own.
install_python() {
    python3 -c 'import ensurepip' 2>/dev/null || install python3-venv || return
    python3 -m venv "$tools/$1" && "$tools/$1/bin/pip" install --quiet "$1==$2" &&
        mkdir -p "$tools/bin" && ln -sf "../$1/bin/$1" "$tools/bin"
}

# Installs each of these tools that is missing, or fails.
need() {
    local tool
    for tool; do
        command -v "$tool" >/dev/null && continue
        say "installing $tool"
        case $tool in
        shellcheck) install shellcheck ;;
        go | gofmt) install golang-go ;;
        ruff) install_python ruff 0.17.8 ;;
        mypy) install_python mypy 2.5.0 ;;
        esac
        command -v "$tool" >/dev/null || fail "$tool could not be installed: install it, then run this again"
    done
}

lint() {
    local linters
    need_commit "$unlinted"
    linters=$(scripts/lint.sh "$unlinted" --tools) || return
    # shellcheck disable=SC2086 # Each word is a tool.
    need $linters
    scripts/lint.sh "$unlinted"
}

# A missing Helm comes from conda-forge if that is at hand.
chart() {
    local PATH=$PATH:$tools/helm/bin
    need_commit "$released"
    command -v helm >/dev/null ||
        { command -v micromamba >/dev/null && micromamba create -qy -p "$tools/helm" -c conda-forge kubernetes-helm; } ||
        fail "no helm: install it (https://helm.sh), then run this again"
    command -v promtool >/dev/null || install prometheus || return
    python3 -c 'import yaml' 2>/dev/null || install python3-yaml || return
    python3 -B tests/chart/test_chart.py
}

counted=(scripts/build.sh release synod-{acceptor,proposer,learner,rounds})

# As `scripts/bench.sh --count`. The program that starts the others needn't be fast, so it is the one that the tests have built.
count() {
    local bin bench=${CARGO_TARGET_DIR:-target}/debug/synod-bench
    command -v valgrind >/dev/null || install valgrind || return
    [[ " ${steps[*]} " == *" test count "* ]] || scripts/build.sh dev synod-bench || return
    bin=$("${counted[@]}") && "$bench" --count --bin-dir "$bin" --data-dir "$bin/../synod"
}

page() {
    local wasm
    wasm=$(scripts/page.sh --check) && SYNOD_WASM=$wasm cargo test --locked --workspace --test process page::not_in_ci_ -- --ignored
}

idle=()
# Some sandboxes don't offer this scheduling policy.
! chrt --idle 0 true 2>/dev/null || idle=(--use-idle-time)

# .ci/run has a time limit, so it leaves these model checks and the slow planted bugs to `check.sh test`.
largest_models=(worlds::s6_spares worlds::m2_m6_two_leaders worlds::m4_m5_)

# Runs tests in one build for all: a copy of the code, with the planted bugs behind switches. Many tests wait, so more run at
# once than there are cores.
in_copy() {
    local skipped=()
    # .ci/run sets this variable when test.sh has passed.
    if [ -n "${SYNOD_TEST_SH_SECONDS:-}" ]; then
        read -ra skipped < <(sed -n 's/^proofs=(\(.*\))$/\1/p' scripts/test.sh)
        skipped+=("${largest_models[@]}")
    fi
    skipped+=(not_in_ci_)
    cargo run --locked --bin synod-mutants -- "$@" "${idle[@]}" --test -- --include-ignored "${skipped[@]/#/--skip=}" \
        --test-threads $((2 * $(getconf _NPROCESSORS_ONLN)))
}

# Waits for this background job, if there is one. The step that needs its result tells its errors.
finish() {
    [ -z "$1" ] || wait "$1" || true
}

# The CPU time of all commands that have ended, in seconds.
cpu_seconds() {
    awk -v ticks="$(getconf CLK_TCK)" '{ print int(($16 + $17) / ticks) }' "/proc/$$/stat" 2>/dev/null || echo 0
}

# The cells of the final table, and the files in which this run's tests left their times.
table=(step seconds "CPU seconds")
[ -z "${SYNOD_TEST_SH_SECONDS:-}" ] || table+=(test.sh "$SYNOD_TEST_SH_SECONDS" -)
timed=()

report() {
    printf '%-12s %8s %12s\n' "${table[@]}" total $((SECONDS + ${SYNOD_TEST_SH_SECONDS:-0})) -
    if [ ${#timed[@]} -gt 0 ]; then
        echo "the slowest tests, in seconds (several run at once):"
        LC_ALL=C sort -rn "${timed[@]}" | sed -n '1,10s/^/  /p'
    fi
}

step() {
    local name=$1 began=$SECONDS cpu code times
    shift
    cpu=$(cpu_seconds)
    say "$name: $*"
    "$@"
    code=$?

    table+=("$name" $((SECONDS - began)) $(($(cpu_seconds) - cpu)))
    if [ $code != 0 ]; then
        report
        fail "$name (after $((SECONDS - began)) s): $*"
    fi

    times=${CARGO_TARGET_DIR:-target}/bugs/$name.times
    [ ! -f "$times" ] || timed+=("$times")
    say "$name passed in $((SECONDS - began)) s"
}

run() {
    case $1 in
    fmt) step fmt cargo fmt --all --check ;;
    lint) step lint lint ;;
    deny) step deny deny licenses bans sources ;;
    advisories) step advisories deny advisories ;;
    msrv) step msrv msrv ;;
    package) step package scripts/package.sh ;;
    client) step client scripts/old-tokio.sh ;;
    chart) step chart chart ;;
    page) step page page ;;
    count) step count count ;;
    clippy) step clippy cargo clippy --locked --workspace --all-targets -- -D warnings ;;
    doc) RUSTDOCFLAGS="-D warnings" step doc cargo doc --locked --workspace --no-deps ;;
    test)
        step build in_copy --part build
        # The copy's tests, with the long proofs and no bug. Beside them, each bug is switched on for its catchers.
        finish "${installing:-}"
        SYNOD_SIMULATION_SEEDS=1000 step test in_copy --bugs ${SYNOD_TEST_SH_SECONDS:+--skip-slow} --part others
        # Load changes the outcome of the product's own timeouts, so real processes share only their idle time.
        finish "${building:-}"
        SYNOD_SIMULATION_SEEDS=1000 SYNOD_TORTURE_MINUTES=2 step processes in_copy --part processes
        ;;
    *) fail "no step called $1; there are fmt, lint, deny, clippy, doc, client, test, count, page, msrv, package, chart, advisories" ;;
    esac
}

prepare
[ $# -gt 0 ] || set -- fmt lint deny clippy doc client test
steps=("$@")
if [[ " ${steps[*]} " == *" page "* || ($(id -u) != 0 && " ${steps[*]} " == *" test "*) ]]; then
    # In the foreground, sudo can ask for a password.
    prepare_processes
elif [[ " ${steps[*]} " == *" test "* ]]; then
    # Downloads leave the cores idle, so the first steps run meanwhile.
    prepare_processes </dev/null &
    installing=$!
fi
if [[ " ${steps[*]} " == *" test count "* ]]; then
    # Earlier steps often leave a core idle. This build takes only that time; `count` tells its errors.
    set -m
    nice -n 19 "${counted[@]}" </dev/null >/dev/null 2>&1 &
    building=$!
    set +m
    trap 'kill -- "-$building" 2>/dev/null' EXIT
fi
for name in "${steps[@]}"; do
    run "$name"
done
report
say "all passed in $SECONDS s: $*"
