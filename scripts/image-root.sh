#!/usr/bin/env bash
# Lays out the files of the container image, for scripts/release.sh and deploy/Dockerfile.
#   scripts/image-root.sh PROGRAMS LICENCES ROOT    copies the first two directories into the new directory ROOT
# The caller gives ROOT/home/synod to the image's user.
set -euo pipefail

project=$(dirname "${BASH_SOURCE[0]}")/..
root=${3:?usage: image-root.sh PROGRAMS LICENCES ROOT}
mkdir -p "$root"/{usr/local/{bin,share/synod},home/synod,tmp}

cp "$1"/synod{,-acceptor,-gateway,-learner,-proposer,-server,-supervisor,-view} "$root/usr/local/bin"
# Only the image has this name, which on a host would hide a real etcd. It is a hard link, so `docker cp` copies the program.
ln "$root"/usr/local/bin/{synod-server,etcd}

cp "$project"/LICENSE-* "$root/usr/local/share/synod"
cp -r "$2" "$root/usr/local/share/synod/licenses"

chmod -R u+w,go=rX "$root"
chmod 1777 "$root/tmp"
