#!/usr/bin/env bash
# Tests the files of scripts/release.sh in a Debian guest in QEMU, with real systemd, Docker and kubelet, and no outside network.
#   scripts/guest.sh              all of the following cases
#   scripts/guest.sh systemd      the units and the backup timer, through a reboot
#   scripts/guest.sh compose      the Dockerfile; Compose with a killed container and a deleted volume
#   scripts/guest.sh memory       1 GB of data under a cgroup limit of 256 MiB
#   scripts/guest.sh chart        install, rolling update, lost volume, backup, restore and resize
#   scripts/guest.sh manifests    the upgrade from the last release's manifests, and a restore through kubectl
#   scripts/guest.sh shell        runs the commands of standard input with the functions of these scripts
# It needs root on x86-64, and Debian's qemu-system-x86, mmdebstrap and openssh-client. `chart` and `manifests` also need
# conda-forge's kubernetes, kubernetes-helm and coredns in PATH. Without KVM, it is very slow and needs an idle machine.
# The guest's disk is built once, in target/guest. The logs are in target/guest/CASE.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
release=$target/release-files

fail() {
    echo "guest.sh: $*" >&2
    exit 1
}

if [ "${1:-}" != --inside ]; then
    [ $# -gt 0 ] || set -- systemd compose memory chart manifests
    tools=(qemu-system-x86_64 mmdebstrap ssh ip)
    for name; do
        case $name in
        systemd | compose | memory | shell) ;;
        chart | manifests) tools+=(kube{adm,ctl,let,-apiserver,-controller-manager,-scheduler,-proxy} helm coredns) ;;
        *) fail "there is no case $name; choose systemd, compose, memory, chart or manifests" ;;
        esac
    done
    for tool in "${tools[@]}"; do command -v "$tool" >/dev/null || fail "$tool isn't in PATH"; done
    [ "$(id -u)" = 0 ] || fail "run this as root"
    [ -d "$release" ] || fail "run scripts/release.sh first"
    mkdir -p "$target/guest"
    [ -f "$target/guest/disk" ] || "$root/scripts/guest/disk.sh" "$target/guest"

    status=0
    for name; do
        work=$target/guest/$name
        rm -rf "$work" && mkdir "$work"
        # The network namespace has only loopback, and all processes end with the PID namespace.
        if env -i PATH="$PATH" HOME="$work" TMPDIR="$work" CARGO_TARGET_DIR="$target" \
            unshare --net --pid --fork --kill-child --mount-proc "$0" --inside "$name" 2>&1 | tee "$work/case.log"; then
            echo "== $name: passed"
        else
            echo "== $name: FAILED; the logs are in $work"
            status=1
        fi
    done
    exit $status
fi

step() { echo "== $SECONDS s: $*"; }

# Runs a shell command in the guest.
guest() {
    ssh -F none -p 2222 -i ../key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error \
        -o ConnectTimeout=120 -o ControlMaster=auto -o ControlPath=ssh -o ControlPersist=yes root@127.0.0.1 "set -e; $*"
}

# Repeats a command until it succeeds, for up to an hour.
eventually() {
    local end=$((SECONDS + 3600))
    until "$@" >attempt.log 2>&1; do
        ((SECONDS < end)) || fail "this never succeeded: $*: $(tail -n 20 attempt.log)"
        sleep 3
    done
}

# Fails unless the command after $1 prints exactly $1.
prints() { diff <(echo "$1") - <<<"$("${@:2}")"; }

# Fails unless the command after $1 fails with a message that contains $1.
refuses() { ! "${@:2}" >refusal.log 2>&1 && grep -F "$1" refusal.log; }

# The emulated clock falls behind. Call this before the host issues a certificate, so that it is valid in the guest.
advance_clock() { guest "date -s @$(date -d '30 seconds' +%s)" >/dev/null; }

boot() {
    ip link set lo up

    # Under emulation, the guest's clock counts instructions, so the shipped timeouts hold however slow the host is.
    local machine=(-accel tcg -icount shift=0 -cpu Westmere)
    # Without the processor's support, KVM interprets an ordinary kernel, which is far slower than emulation by QEMU.
    if [ -w /dev/kvm ] && grep -qwE 'vmx|svm' /proc/cpuinfo; then machine=(-accel kvm -cpu host -smp 2); fi
    qemu-system-x86_64 "${machine[@]}" -m 4G -display none -serial file:console.log -kernel ../kernel -initrd ../initrd \
        -append 'root=/dev/vda rw console=ttyS0 quiet net.ifnames=0 mitigations=off apparmor=0 tsc=reliable norandmaps init_on_alloc=0' \
        -drive file=../disk,format=raw,if=virtio,snapshot=on -device virtio-rng-pci \
        -nic user,model=virtio-net-pci,ipv6=off,hostfwd=tcp:127.0.0.1:2222-:22,hostfwd=tcp:127.0.0.1:10250-:10250 2>qemu.log &
    eventually guest true

    # The host needs the manifests, and a store for the Kubernetes API server.
    tar xzf "$release"/synod-*-linux.tar.gz --strip-components 1
    image=synod:$(bin/synod --version | cut -d' ' -f2)
}

cd "$HOME"
# shellcheck source=guest/host-cases.sh
. "$root/scripts/guest/host-cases.sh"
# shellcheck source=guest/kubernetes.sh
. "$root/scripts/guest/kubernetes.sh"
# shellcheck source=guest/kubernetes-cases.sh
. "$root/scripts/guest/kubernetes-cases.sh"

case_shell() {
    set +e
    while read -r line <&3; do (set -e && eval "$line"); echo "== exit code $?"; done
}

exec 3<&0 </dev/null
boot
"case_$2"
step "done with $image"
