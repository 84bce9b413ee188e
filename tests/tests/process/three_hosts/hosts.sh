# shellcheck shell=bash
# Makes the hosts s1.example to s4.example, with stand-ins for ssh and systemd, and goes to the administrator's directory.
# It runs as the root of new user, mount, network and PID namespaces.

# The hosts hide /usr/local and /var/lib, under which this directory may lie.
mount -t tmpfs tmpfs /run
mkdir /run/site
mount --bind . /run/site
cd /run/site/admin || exit
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:$PATH SYNOD_DEADLINE_MS=30s NO_PROXY='*' no_proxy='*'

ip link add switch type bridge
ip address add 10.77.0.254/24 dev switch
ip link set switch up
ip link set lo up
printf '127.0.0.1 localhost\n10.77.0.1 s1.example s1\n10.77.0.2 s2.example s2\n10.77.0.3 s3.example s3\n10.77.0.4 s4.example s4\n' >../names
mount --bind ../names /etc/hosts
for n in 1 2 3 4; do
    host=s$n.example
    ip netns add $host
    ip link add to-$n type veth peer name eth0 netns $host
    ip link set to-$n master switch up
    ip -n $host address add 10.77.0.$n/24 dev eth0
    ip -n $host link set eth0 up
    ip -n $host link set lo up
    mkdir -p ../$host/{etc,usr/local,var/lib}
    cp ../names ../$host/etc/hosts
    echo 'hosts: files' >../$host/etc/nsswitch.conf
    echo 'root:x:0:0::/:' >../$host/etc/passwd
done

ssh() {
    local host=${1#root@} mounts='' directory
    for directory in /etc /usr/local /var/lib; do mounts+="mount --bind /run/site/$host$directory $directory; "; done
    nsenter --net="/run/netns/$host" unshare --mount env -i PATH="$PATH" HOST_DIR="/run/site/$host" \
        bash -ec "$mounts cd /; $(declare -f systemctl systemd-sysusers); ${*:2}"
}

# The user namespace has only one user id, so the new user gets it too.
systemd-sysusers() {
    local name
    read -r _ name _ </usr/local/lib/sysusers.d/synod.conf
    echo "$name:x:0:0::/:" >>/etc/passwd
}

# Starts or stops units, with the ExecStart, Environment and StateDirectory of their installed files.
systemctl() {
    local verb=$1 unit text words variables state
    shift
    if [ "$verb $1" = 'enable --now' ]; then verb=start && shift; fi
    for unit; do
        if [ "$verb" = stop ]; then
            kill "$(<"$HOST_DIR/$unit.pid")"
            while [ -e "/proc/$(<"$HOST_DIR/$unit.pid")" ]; do sleep 0.05; done
            continue
        fi
        [ "$verb" = start ]
        text=$(sed "s/%p/${unit%@*}/g; s/%i/${unit#*@}/g" "/usr/local/lib/systemd/system/${unit/@*/@}.service")
        read -ra words < <(sed -n 's/^ExecStart=//p' <<<"$text")
        read -ra variables < <(sed -n 's/^Environment=//p' <<<"$text")
        state=$(sed -n 's/^StateDirectory=//p' <<<"$text")
        install -d -m 700 "/var/lib/$state"
        env -i "${variables[@]}" "${words[@]}" </dev/null >>"$HOST_DIR/$unit.log" 2>&1 &
        echo $! >"$HOST_DIR/$unit.pid"
    done
}
