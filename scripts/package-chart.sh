#!/usr/bin/env bash
# Packages the Helm chart for a release, with that release's image as its default. Nothing is published.
#   scripts/package-chart.sh REGISTRY/REPOSITORY VERSION DIR    writes DIR/synod-VERSION.tgz
set -euo pipefail

fail() {
    printf 'package-chart.sh: %s\nhint: %s\n' "$1" "$2" >&2
    exit 1
}

[ $# = 3 ] || fail "three arguments are required" "run scripts/package-chart.sh REGISTRY/REPOSITORY VERSION DIR"
image=$1 version=$2 out=$3
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
chart=$root/deploy/helm/synod

[[ $image =~ ^[a-z0-9.:-]+/[a-z0-9._/-]+$ ]] || fail "$image isn't a registry with a repository" "write it in lowercase, without a tag"
grep -qxF "version = \"$version\"" "$root/Cargo.toml" || fail "Cargo.toml doesn't have the version $version" "tag the commit of that release"
for key in version appVersion; do
    grep -qxF "$key: $version" "$chart/Chart.yaml" || fail "$key in Chart.yaml isn't $version" "correct it, and tag that commit"
done

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -r "$chart" "$root"/LICENSE-* "$work"
mv "$work"/LICENSE-* "$work/synod"

# `image` may be a string or a map, so its default can't be in values.yaml: Helm would warn about one of the two forms.
printf 'annotations:\n  synod/image: "%s"\n' "$image" >>"$work/synod/Chart.yaml"
helm lint --strict --quiet "$work/synod"
helm package "$work/synod" --destination "$out"
