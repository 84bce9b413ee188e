#!/usr/bin/env bash
# Lints the files in other languages than Rust that a commit doesn't have yet, untracked ones included.
#   scripts/lint.sh COMMIT            `scripts/check.sh lint` installs the linters, and runs this
#   scripts/lint.sh COMMIT --tools    only prints which linters these files need
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

commit=${1:?the first argument must be the commit whose files are exempt from linting}
# Its files stay exempt when they move.
old=$(git -c core.quotePath=false ls-tree -r --name-only "$commit" &&
    git -c core.quotePath=false diff --find-renames=90% -l0 --diff-filter=R --name-only "$commit")
shell=() go=() python=() typed=()
while IFS= read -r file; do
    [[ -f $file && ! -L $file ]] || continue
    LC_ALL=C read -r -n 100 first <"$file" || true
    if [[ $file == *.sh || $file == *.bash || $first =~ ^#!.*[/\ ](ba|da)?sh( |$) ]]; then
        shell+=("$file")
    elif [[ $file == *.go ]]; then
        go+=("$file")
    elif [[ $file == *.py || $first == '#!'*python* ]]; then
        python+=("$file")
        [[ /$file =~ /(tests?/|test_[^/]*$|conftest\.py$)|_test\.py$ ]] || typed+=("$file")
    fi
done < <(git -c core.quotePath=false ls-files --cached --others --exclude-standard | grep -vxFf <(echo "$old"))

if [ "${2:-}" = --tools ]; then
    echo ${shell:+shellcheck} ${go:+go gofmt} ${python:+ruff} ${typed:+mypy}
    exit
fi

is_formatted() {
    local difference
    difference=$(gofmt -d "$@") && [ -z "$difference" ] && return
    echo "$difference"
    return 1
}

# In a module, a file is vetted with its package. Elsewhere it is a program of its own.
vet() (
    cd "$(dirname "$1")" || exit
    if [ "$(go env GOMOD)" = /dev/null ]; then go vet "${1##*/}"; else go vet .; fi
)

failed=0
[ -z "${shell:-}" ] || shellcheck --external-sources --source-path=SCRIPTDIR "${shell[@]}" || failed=1
[ -z "${go:-}" ] || is_formatted "${go[@]}" || failed=1
for file in "${go[@]}"; do
    vet "$file" || failed=1
done
[ -z "${python:-}" ] || ruff check --no-cache "${python[@]}" || failed=1
# One at a time, because scripts in different folders may have the same name.
for file in "${typed[@]}"; do
    mypy --strict --follow-imports=silent --cache-dir "${CARGO_TARGET_DIR:-target}/mypy" "$file" || failed=1
done
echo "linted ${#shell[@]} shell, ${#go[@]} Go and ${#python[@]} Python files"
exit "$failed"
