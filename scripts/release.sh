#!/usr/bin/env bash
# Makes a release: an archive to unpack in /usr/local, a container image, and their checksums. The programs are static, so they run
# on every Linux with this kind of processor. Their symbols and line tables are in a second archive, to unpack in the same place.
#   scripts/release.sh        builds the programs
#   scripts/release.sh DIR    packs those in DIR
set -euo pipefail
umask 022

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
host=$(rustc -vV | sed -n 's/^host: //p')
programs=(synod synod-acceptor synod-gateway synod-learner synod-proposer synod-server synod-supervisor synod-view)
bin=${1:-}
if [ -n "$bin" ] && [ ! -x "$bin/synod" ]; then
    echo "release.sh: no programs in $bin; without an argument they are built" >&2
    exit 1
fi
if [ -z "$bin" ]; then
    command -v cargo-sbom >/dev/null || cargo install --locked cargo-sbom
    RUSTFLAGS="-C target-feature=+crt-static -C opt-level=3" cargo build --profile dist --locked --target "$host" "${programs[@]/#/--package=}"
    bin=$target/$host/dist
    # Without this function of crates/console/src/static_nss.c, a program crashes on hosts with other name services.
    for program in "${programs[@]}"; do
        nm "$bin/$program" | grep use_built_in_name_services >/dev/null || { echo "release.sh: $program would load NSS modules" >&2 && exit 1; }
    done
    scripts/page.sh
fi
version=$("$bin/synod" --version | cut -d' ' -f2)
out=$target/release-files
rm -rf "$out"
mkdir -p "$out"

# The same commit gives the same files.
when=$(git log -1 --format=%ct 2>/dev/null || date +%s)
# The files of a clone have the permissions of its umask, and unpacking would give them to /usr/local.
pack() { tar --mode=u+w,go=rX,a-s --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$when" "$@"; }

# What goes where under /usr/local.
name=synod-$version-${host%%-*}-linux
tree=$out/$name
mkdir -p "$tree"/{bin,lib/{systemd/system,sysusers.d},share/{synod,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}}
# Backtraces, debuggers and profilers look in .debug beside a program for the file that it names.
tables=$out/tables/$name/bin/.debug
mkdir -p "$tables"
for program in "${programs[@]}"; do
    objcopy --only-keep-debug "$bin/$program" "$tables/$program.debug"
    objcopy --strip-all --add-gnu-debuglink="$tables/$program.debug" "$bin/$program" "$tree/bin/$program"
done
chmod 755 "$tree"/bin/*
chmod 644 "$tables"/*
pack -C "$out/tables" -czf "$out/$name-debug.tar.gz" "$name"
for role in acceptor proposer learner; do
    cat deploy/systemd/{role@.service,hardened.conf} >"$tree/lib/systemd/system/synod-$role@.service"
done
for unit in gateway server backup archive; do
    cat deploy/systemd/{$unit.service,hardened.conf} >"$tree/lib/systemd/system/synod-$unit.service"
done
cp deploy/systemd/backup.timer "$tree/lib/systemd/system/synod-backup.timer"
cp deploy/systemd/sysusers.conf "$tree/lib/sysusers.d/synod.conf"
cp -r LICENSE-* CHANGELOG.md deploy/{docs,*.toml,metrics,kubernetes,compose,helm} "$tree/share/synod"
# A release has no source code, so links to it become plain text.
sed -i -E 's|\[([^]]*)\]\(\.\./\.\./crates/[^)]*\)|\1|g' "$tree"/share/synod/docs/*.md
sed -i 's|](deploy/docs/|](docs/|g' "$tree/share/synod/CHANGELOG.md"
linked=(--target "$host" "${programs[@]/#/--package=}")
wasm=$target/wasm32-unknown-unknown/page/synod_view.wasm
if [ -f "$wasm" ]; then
    install -m 644 "$wasm" "$tree/share/synod"
    linked+=(--target wasm32-unknown-unknown)
else
    echo "release.sh: \`synod-view site\` won't work in this release; run scripts/page.sh first" >&2
fi
scripts/licences.sh "$tree/share/synod/licenses" "${linked[@]}"
"$bin/synod" man "$tree/share/man/man1"
"$bin/synod" completions bash >"$tree/share/bash-completion/completions/synod"
"$bin/synod" completions zsh >"$tree/share/zsh/site-functions/_synod"
"$bin/synod" completions fish >"$tree/share/fish/vendor_completions.d/synod.fish"
[ $# -gt 0 ] || cargo sbom --output-format cyclone_dx_json_1_4 >"$tree/share/synod/sbom.json"
pack -C "$out" -czf "$out/$name.tar.gz" "$name"
# The programs share most of their code, and xz looks back far enough to see that.
[ $# -gt 0 ] || gzip -dc "$out/$name.tar.gz" | xz -9 -T1 >"$out/$name.tar.xz"

# An image is some files named by their digests. This one has the form of OCI, and the index that Docker's `load` reads.
image=$out/image
mkdir -p "$image/blobs/sha256"
# Puts a file of this type in its place, and prints what refers to it.
blob() {
    local digest size
    digest=$(sha256sum <"$2" | cut -d' ' -f1) size=$(stat -c %s "$2")
    mv "$2" "$image/blobs/sha256/$digest"
    echo "{\"mediaType\": \"application/vnd.oci.image.$1\", \"digest\": \"sha256:$digest\", \"size\": $size}"
}
digest_of() { sed 's/.*sha256:\([0-9a-f]*\).*/\1/' <<<"$1"; }
architecture=${host%%-*}
architecture=${architecture/x86_64/amd64} architecture=${architecture/aarch64/arm64}
scripts/image-root.sh "$tree/bin" "$tree/share/synod/licenses" "$tree/root"
pack -C "$tree/root" -cf "$image/new" usr
pack -C "$tree/root" --mode=1777 -rf "$image/new" tmp
pack -C "$tree/root" --owner=65532 --group=65532 -rf "$image/new" home/synod
layer=$(blob layer.v1.tar "$image/new")
cat >"$image/new" <<END
{"architecture": "$architecture", "os": "linux",
 "config": {"User": "65532:65532", "Env": ["PATH=/usr/local/bin", "HOME=/home/synod"], "WorkingDir": "/home/synod",
            "Cmd": ["synod-server"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(digest_of "$layer")"]}}
END
config=$(blob config.v1+json "$image/new")
echo "{\"schemaVersion\": 2, \"config\": $config, \"layers\": [$layer]}" >"$image/new"
manifest=$(blob manifest.v1+json "$image/new")
echo '{"imageLayoutVersion": "1.0.0"}' >"$image/oci-layout"
echo "{\"schemaVersion\": 2, \"manifests\": [${manifest%\}}, \"annotations\": {\"io.containerd.image.name\":
    \"docker.io/library/synod:$version\", \"org.opencontainers.image.ref.name\": \"$version\"}}]}" >"$image/index.json"
echo "[{\"Config\": \"blobs/sha256/$(digest_of "$config")\", \"RepoTags\": [\"synod:$version\"],
    \"Layers\": [\"blobs/sha256/$(digest_of "$layer")\"]}]" >"$image/manifest.json"
pack -C "$image" -cf "$out/synod-$version-image.tar" .

rm -r "$tree" "$image" "$out/tables"
(cd "$out" && sha256sum -- * >SHA256SUMS)
echo "made in $out:"
ls -sh "$out"
