# The cases of scripts/guest.sh for the Helm chart and the plain manifests.
# shellcheck shell=bash disable=SC2154 # guest.sh sets the variables.

chart=share/synod/helm/synod

# Runs `synod` in the pod $1.
synod_in() { kubectl exec -i --quiet "$1" -- synod --deadline-ms 2m "${@:2}"; }

await_health() { eventually synod_in "$1" status --check --wait 1m; }

# Writes new keys through the Service $1 until stop_writer, with the certificate in the Secret $2. Each write is retried.
start_writer() {
    local file host=$1.synod.svc.cluster.local
    for file in ca.pem client.pem; do
        kubectl get secret "$2" -o go-template="{{index .data \"$file\" | base64decode}}" | guest "cat >$file"
    done

    rm -f stop && : >written
    while [ ! -e stop ]; do
        guest "curl -sSf -m 10 --retry 3 --retry-all-errors --cacert ca.pem --cert client.pem -o /dev/null \
            https://$host:2379/v3/kv/put -d '{\"key\": \"$(echo -n "app/$SECONDS" | base64)\"}'"
        echo $SECONDS >>written
        sleep 2
    done &
    writer=$!
}

# Fails if a write has failed, or the cluster of the pod $1 lacks one.
stop_writer() {
    touch stop
    wait "$writer"
    prints "$(wc -l <written)" synod_in "$1" list app/ --count
    awk 'NR > 1 && $1 - last > most { most = $1 - last } { last = $1 } END { print NR " writes, at most " most " s apart" }' written
}

install_chart() {
    step "one command installs three members"
    advance_clock
    helm install synod $chart --wait --timeout 1h --set "image=$image,tls.users={app},backup.enabled=true,backup.keep=1"
    printf '%s\n' 'put greeting hello' 'role add app' 'role grant app read-write app/' 'user add app' 'user give app app' |
        synod_in synod-1
}

disturb_chart() {
    step "a rolling update keeps the certificates, and fails no write"
    start_writer synod synod-user-app
    helm upgrade synod $chart --reuse-values --set image=synod:next
    kubectl rollout status statefulset/synod --timeout 1h

    step "a pod whose volume is deleted heals"
    await_health synod-1
    kubectl delete pvc/data-synod-2 pod/synod-2
    await_health synod-2
    stop_writer synod-2
}

restore_chart() {
    step "a new release starts from the CronJob's backup"
    kubectl create job now --from cronjob/synod-backup
    kubectl wait job/now --for condition=Complete --timeout 1h
    prints 1 guest 'ls /volumes/*/synod-*.backup | wc -l'
    refuses 'running cluster' helm upgrade synod $chart --reuse-values --set restore.claim=synod-backups
    helm uninstall synod --wait
    refuses 'empty volumes' helm install synod $chart --set "image=$image,restore.claim=synod-backups"

    # Five members must fit on the small node later.
    advance_clock
    helm install new $chart --wait --timeout 1h --set "image=$image,members=1,restore.claim=synod-backups" \
        --set resources.requests.cpu=1m,resources.requests.memory=1Mi
    refuses 'running cluster' helm upgrade new $chart --reuse-values --set restore.file=older.backup
    helm upgrade new $chart --reuse-values --set restore.claim=
    kubectl rollout status statefulset/new-synod --timeout 1h
    prints "$(wc -l <written)" synod_in new-synod-1 list app/ --count
}

# Resizes the release `new` from $1 to $2 members, by the steps that the refusal prints.
resize_chart() {
    local upgrade=(helm upgrade new "$chart" --reuse-values --set "members=$2") change id
    step "from $1 to $2 members"
    refuses "resizeFrom=$1" "${upgrade[@]}"
    read -ra change < <(grep -o 'kubectl exec.*' refusal.log)

    if (($2 > $1)); then
        "${upgrade[@]}" --set "resizeFrom=$1"
        eventually kubectl wait pods -l app.kubernetes.io/component=server --for 'jsonpath={.status.phase}=Running'
        "${change[@]}"
    else
        "${change[@]}"
        for id in $(seq $(($2 + 1)) "$1"); do
            eventually kubectl wait "pod/new-synod-$id" --for 'jsonpath={.status.containerStatuses[0].lastState.terminated}'
        done
        "${upgrade[@]}" --set "resizeFrom=$1"
    fi

    await_health "new-synod-$2"
    grep "of $2 needed, $2 up" attempt.log
    prints hello synod_in "new-synod-$2" get greeting
}

case_chart() {
    start_kubernetes ReadWriteOnce
    install_chart
    disturb_chart
    restore_chart
    resize_chart 1 5
    resize_chart 5 3
}

# Applies the manifests in the directory `site`, without the requests and the anti-affinity that one small node can't satisfy.
apply_manifests() {
    sed -i -E 's/requests: \{cpu[^}]*\}/requests: {cpu: 1m, memory: 1Mi}/; s,(- topologyKey: ).*,\1none,' site/synod.yaml
    kubectl apply -k site
}

upgrade_manifests() {
    step "the last release's manifests form a cluster"
    mkdir site && git -C "$root" archive 0d484502:deploy/kubernetes | tar x -C site
    sed -i "s/image: synod:.*/image: $image/" site/synod.yaml
    advance_clock
    bin/synod admin certificates site/keys --cluster site/cluster.toml
    apply_manifests
    eventually kubectl wait pod/synod-{1,2,3} --for 'jsonpath={.status.phase}=Running'
    synod_in synod-1 admin form
    await_health synod-1
    kubectl rollout status deployment/synod-gateway --timeout 1h

    step "the current ones replace them, and no write fails"
    start_writer etcd synod
    cp share/synod/kubernetes/*.yaml site
    sed -i 's/newTag: [^}]*/newTag: next/' site/kustomization.yaml
    apply_manifests
    kubectl rollout status statefulset/synod deployment/synod-gateway --timeout 1h
    stop_writer synod-1
}

restore_manifests() {
    step "without a quorum, the gateways fail their probes, and the last pod can save a recovery"
    synod_in synod-1 backup - | bin/synod verify-backup -
    kubectl delete {pvc/data-,pod/}synod-{2,3}
    kubectl wait pods -l app=synod-gateway --for condition=Ready=false --timeout 1h
    synod_in synod-1 admin recover --save - >rescue.backup

    step "the recovered state returns through kubectl"
    kubectl delete {pvc/data-,pod/}synod-1
    eventually kubectl wait pod/synod-{1,2,3} --for 'jsonpath={.status.phase}=Running'
    synod_in synod-1 restore - <rescue.backup
    prints "$(wc -l <written)" synod_in synod-2 list app/ --count
    kubectl wait pods -l app=synod-gateway --for condition=Ready --timeout 1h
}

case_manifests() {
    start_kubernetes ReadWriteOncePod
    upgrade_manifests
    restore_manifests
}
