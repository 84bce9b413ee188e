#!/usr/bin/env bash
# Fuzzes the targets of tests/tests/fuzz, guided by coverage (libFuzzer, through bolero). Any toolchain does; needs a C++ compiler.
#   scripts/fuzz.sh SECONDS [TARGET...]     so long for each target; of all targets if none is named
# New inputs go into the target's file in tests/tests/fuzz/corpus, which is minimized to the few inputs that reach all edges.
# An input that fails goes into tests/tests/fuzz/__fuzz__/TARGET/crashes, and the run exits with code 1.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1

say() { printf '== %s\n' "$*"; }

seconds=${1:?usage: scripts/fuzz.sh SECONDS [TARGET...]}
shift
targets=("$@")

# Instrumented, in a target folder of its own: other flags would rebuild everything each time.
coverage="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters"
coverage="$coverage -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares"
# The dev profile optimizes few dependencies. libFuzzer itself, and then the readers of certificates, would take most of the time.
optimized=(--config=profile.dev.package.{bolero-libfuzzer,der,const-oid,synod-link}.opt-level=2)
host=$(rustc -vV | sed -n 's/^host: //p')
program=$(
    RUSTFLAGS="--cfg fuzzing --cfg fuzzing_libfuzzer $coverage" CARGO_PROFILE_DEV_CODEGEN_UNITS=1 BOLERO_FUZZER=libfuzzer \
        cargo test --target "$host" --target-dir "${CARGO_TARGET_DIR:-target}/fuzz" -p synod-tests --test fuzz --no-run \
        "${optimized[@]}" --message-format json-render-diagnostics | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' | tail -n 1
)
[ -x "$program" ] || exit 1
if [ ${#targets[@]} = 0 ]; then
    mapfile -t targets < <(basename -s .txt tests/tests/fuzz/corpus/*.txt | sed 's/__/::/')
fi

# libFuzzer starts its program again, by the name it has, to reduce a corpus: under that name must be this target alone.
alone=$(mktemp)
trap 'rm -f "$alone"' EXIT
run() {
    printf '#!/bin/sh\nexec "%s" "%s" --exact --nocapture\n' "$program" "$1" >"$alone" && chmod +x "$alone"
    (BOLERO_FUZZER=libfuzzer BOLERO_LIBFUZZER_ARGS="$2" exec -a "$alone" "$program" "$1" --exact --nocapture)
}

# libFuzzer wants one file for each input.
unpack() {
    local line number=0
    while read -r line || [ -n "$line" ]; do
        number=$((number + 1))
        base64 -d <<<"$line" >"$2/$number" || return
    done <"$1"
}

# The largest inputs go if there are still too many to keep in the repository.
pack() {
    find "$1" -type f -printf '%s %p\n' | sort -n | sed -n '1,150s/^[0-9]* //p' | while read -r file; do
        base64 -w0 "$file" && echo
    done | LC_ALL=C sort
}

failed=0
for target in "${targets[@]}"; do
    corpus=tests/tests/fuzz/corpus/${target/::/__}.txt
    crashes=tests/tests/fuzz/__fuzz__/${target/::/__}/crashes
    work=${CARGO_TARGET_DIR:-target}/fuzz/inputs/${target/::/__}
    if ! "$program" --list | grep -Fx "$target: test" >/dev/null; then
        say "there is no target called $target; the files in tests/tests/fuzz/corpus are named after the targets"
        exit 2
    fi

    say "$target, $seconds seconds"
    rm -rf "$work"
    mkdir -p "$work"/{found,minimal} "$crashes"
    [ ! -f "$corpus" ] || unpack "$corpus" "$work/found" || exit 1
    run "$target" "$work/found -artifact_prefix=$crashes/ -max_len=1024 -max_total_time=$seconds -print_final_stats=1" \
        2>&1 | grep -E 'INITED|DONE|panicked|the input is|held at once|SUMMARY|stat::number' || true
    if [ -n "$(ls "$crashes")" ]; then
        say "$target FAILED: see $crashes"
        failed=1
        continue
    fi
    rmdir -p --ignore-fail-on-non-empty "$crashes"

    # Targets that draw typed values keep no corpus.
    [ -f "$corpus" ] || continue
    if ! run "$target" "$work/minimal $work/found -set_cover_merge=1 -use_counters=0 -max_len=1024" >/dev/null 2>&1 ||
        ! pack "$work/minimal" >"$work/packed" || [ ! -s "$work/packed" ]; then
        say "$target: its corpus could not be minimized, and is unchanged; the new inputs are in $work/found"
        failed=1
        continue
    fi
    mv "$work/packed" "$corpus"
    say "$target: $(wc -l <"$corpus") inputs"
done
exit "$failed"
