#!/usr/bin/env bash
# Builds the Debian guest of scripts/guest.sh in the directory $1: its disk, kernel, initrd and SSH key.
set -euo pipefail
cd "${1:?which directory gets the guest?}"

packages=(linux-image-cloud-amd64 systemd-sysv udev dbus openssh-server iproute2 iptables conntrack procps zstd
    docker.io docker-cli docker-buildx docker-compose binutils containernetworking-plugins busybox-static etcd-client curl)
# shellcheck disable=SC2016 # It is apt's variable.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
rm -rf --one-file-system tree key key.pub
mmdebstrap --variant=apt --include="${packages[*]}" trixie tree ${mirror:+"$mirror"}

ssh-keygen -q -t ed25519 -N '' -f key
install -D -m 600 key.pub tree/root/.ssh/authorized_keys
echo guest >tree/etc/hostname
echo '127.0.0.1 localhost guest' >tree/etc/hosts

# These are the fixed addresses of QEMU's user network, in which 10.0.2.2 leads to QEMU's own loopback interface.
echo 'nameserver 10.0.2.2' >tree/etc/resolv.conf
printf '[Match]\nName=eth0\n[Network]\nAddress=10.0.2.15/24\nGateway=10.0.2.2\n' >tree/etc/systemd/network/eth0.network
chroot tree systemctl enable systemd-networkd
chroot tree systemctl disable docker.service containerd.service apt-daily.timer apt-daily-upgrade.timer

cp tree/boot/vmlinuz-* kernel
cp tree/boot/initrd.img-* initrd
mke2fs -q -F -t ext4 -d tree disk.new 30G
rm -rf --one-file-system tree
mv disk.new disk
