apiVersion: v2
name: synod
description: A linearizable key-value store that is replicated by Paxos and serves the etcd API
type: application
version: 0.2.0
appVersion: 0.2.0
# Pods take their member IDs from the pod-index label.
kubeVersion: ">=1.28.0-0"
