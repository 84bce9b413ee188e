# A Kubernetes cluster for scripts/guest.sh. The guest is its only node. To spare the emulator, the control plane and CoreDNS
# run beside QEMU, where the guest reaches them at 10.0.2.2.
# shellcheck shell=bash disable=SC2016,SC2154 # The guest expands the quoted commands, and guest.sh sets the variables.

export KUBECONFIG=$PWD/super-admin.conf

start_control_plane() {
    local pki=$PWD/pki
    local common=(--cert-dir "$pki" --apiserver-advertise-address 10.0.2.2 --kubernetes-version "$(kubeadm version -o short | cut -d- -f1)")
    ip address add 10.0.2.2/32 dev lo
    kubeadm init phase certs all "${common[@]}" >kubeadm.log
    kubeadm init phase kubeconfig super-admin "${common[@]}" --kubeconfig-dir "$PWD" >>kubeadm.log

    bin/synod-server --like-etcd --data-dir store &>store.log &
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.0.2.2 --service-cluster-ip-range 10.96.0.0/16 \
        --client-ca-file pki/ca.crt --tls-cert-file pki/apiserver.crt --tls-private-key-file pki/apiserver.key \
        --service-account-issuer test --service-account-key-file pki/sa.pub --service-account-signing-key-file pki/sa.key \
        --kubelet-client-certificate pki/apiserver-kubelet-client.crt --kubelet-client-key pki/apiserver-kubelet-client.key \
        --kubelet-preferred-address-types Hostname &>kube-apiserver.log &
    eventually kubectl get --raw /readyz

    # An emulated node's heartbeats can be far apart.
    common=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
    kube-controller-manager "${common[@]}" --node-monitor-grace-period 1h &>kube-controller-manager.log &
    kube-scheduler "${common[@]}" &>kube-scheduler.log &

    # Old addresses and missing names stay in the cache for 30 seconds, as in many real clusters.
    printf '. {\n kubernetes cluster.local {\n kubeconfig %s\n ttl 30\n }\n cache 30\n}\n' "$KUBECONFIG" >Corefile
    coredns &>coredns.log &
}

start_node() {
    local program
    for program in kubelet kube-proxy; do
        guest "cat >/usr/bin/$program; chmod +x /usr/bin/$program" <"$(command -v $program)"
    done
    guest 'cat >/etc/kubeconfig' <"$KUBECONFIG"
    guest 'cat >/etc/ca.crt' <pki/ca.crt
    guest 'cat >/etc/kubelet.yaml' <<'END'
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: /etc/ca.crt}}
clusterDNS: [10.0.2.2]
clusterDomain: cluster.local
END
    guest 'mkdir -p /etc/cni/net.d; cat >/etc/cni/net.d/pods.conf' <<'END'
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isDefaultGateway": true, "ipMasq": true,
 "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}
END

    # BusyBox stands in for the pause image, which can't be pulled.
    guest 'pause=$(containerd config dump | grep sandbox_image | cut -d\" -f2)
        tar c -C /usr/bin busybox | docker import --change "CMD [\"/busybox\", \"sleep\", \"100d\"]" - $pause
        docker save $pause | ctr -n k8s.io images import -
        systemctl stop docker.socket docker; iptables -P FORWARD ACCEPT'
    cat "$release"/synod-*-image.tar | guest ctr -n k8s.io images import -
    guest "ctr -n k8s.io images tag docker.io/library/$image docker.io/library/synod:next"

    # With this name, the API server reaches the kubelet through QEMU's forwarded port.
    local node='--kubeconfig /etc/kubeconfig --hostname-override localhost'
    guest "systemd-run --unit kubelet kubelet $node --config /etc/kubelet.yaml --node-ip 10.0.2.15 --housekeeping-interval 14s"
    eventually kubectl wait --for condition=Ready node/localhost
    guest "systemd-run --unit kube-proxy kube-proxy $node"
}

# Empty volumes for the default storage class. None is used twice.
add_volumes() {
    local number
    guest mkdir -p /volumes/{1..20}
    kubectl apply -f - <<'END'
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
    for number in {1..20}; do
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  storageClassName: local
  capacity: {storage: 20Gi}
  accessModes: [$1]
  local: {path: /volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
    done | kubectl apply -f - >/dev/null
}

# $1 is the access mode of the volumes.
start_kubernetes() {
    step "Kubernetes starts"
    advance_clock
    start_control_plane
    start_node
    add_volumes "$1"
    kubectl create namespace synod
    kubectl label namespace synod pod-security.kubernetes.io/enforce=restricted
    kubectl config set-context --current --namespace synod
}
