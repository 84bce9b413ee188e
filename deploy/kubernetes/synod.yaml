# Three pods, each a host with one acceptor, one proposer and one learner: the cluster goes on while any pod is down.
# The gateways have pods of their own, because a pod leaves its Service when any of its containers isn't ready.
# The resources suit about 1 GB of keys and values: see "Memory and disk" in docs/production.md.

apiVersion: v1
kind: Service
metadata: {name: synod}
spec:
  clusterIP: None
  # Acceptors aren't ready before the cluster is formed, and must be found for that.
  publishNotReadyAddresses: true
  selector: {app: synod}
  ports: [{name: acceptor, port: 7101}, {name: proposer, port: 7201}, {name: learner, port: 7301}]
---
apiVersion: v1
kind: Service
metadata: {name: etcd}
spec:
  selector: {app: synod-gateway}
  ports: [{name: etcd, port: 2379}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: synod}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: synod}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: synod-gateway}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: synod-gateway}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: synod}
spec:
  serviceName: synod
  replicas: 3
  # Pod synod-1 runs a1, p1 and l1.
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: synod}}
  template:
    metadata: {labels: {app: synod}}
    spec:
      # Its variables would begin like Synod's own.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: synod}}
      containers:
        - name: acceptor
          command: [synod-acceptor, --listen, "0.0.0.0:7101", --data-dir, /var/lib/synod/acceptor]
          startupProbe: {httpGet: {path: /livez, port: 7101}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /livez, port: 7101}, timeoutSeconds: 60}
          # The probe shows that the leader reaches a new pod. The delay lets the DNS caches of the other peers expire too.
          readinessProbe: {httpGet: {path: "/readyz?strict", port: 7101}, timeoutSeconds: 5, initialDelaySeconds: 30}
          resources: {requests: {cpu: 250m, memory: 256Mi}, limits: {memory: 1Gi}}
          image: synod:0.2.0
          env: &env
            - {name: SYNOD_CLUSTER, value: /etc/synod/cluster.toml}
            - name: SYNOD_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
          volumeMounts: &mounts
            - {name: cluster, mountPath: /etc/synod}
            - {name: data, mountPath: /var/lib/synod}
            - {name: tmp, mountPath: /tmp}
          securityContext: &locked
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
        - name: proposer
          command: [synod-proposer, --listen, "0.0.0.0:7201"]
          startupProbe: {httpGet: {path: /livez, port: 7201}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /livez, port: 7201}, timeoutSeconds: 60}
          readinessProbe: {httpGet: {path: "/readyz?strict", port: 7201}, timeoutSeconds: 5}
          resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 1Gi}}
          image: synod:0.2.0
          env: *env
          volumeMounts: *mounts
          securityContext: *locked
        - name: learner
          command: [synod-learner, --listen, "0.0.0.0:7301", --data-dir, /var/lib/synod/learner]
          startupProbe: {httpGet: {path: /livez, port: 7301}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /livez, port: 7301}, timeoutSeconds: 60}
          readinessProbe: {httpGet: {path: "/readyz?strict", port: 7301}, timeoutSeconds: 5}
          resources: {requests: {cpu: 500m, memory: 2Gi}, limits: {memory: 4Gi}}
          image: synod:0.2.0
          env: *env
          volumeMounts: *mounts
          securityContext: *locked
      volumes:
        - name: cluster
          secret: {secretName: synod, defaultMode: 288} # 0440
        # A restore from a pipe and a recovery need temporary files.
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOncePod]
        resources: {requests: {storage: 20Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: synod-gateway}
spec:
  replicas: 3
  selector: {matchLabels: {app: synod-gateway}}
  template:
    metadata: {labels: {app: synod-gateway}}
    spec:
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: synod-gateway}}
      containers:
        - name: gateway
          command: [synod-gateway, --listen, "0.0.0.0:2379", --listen-metrics, "0.0.0.0:2381",
                    --advertise-client-urls, "https://etcd.synod.svc:2379"]
          readinessProbe: {httpGet: {path: /readyz, port: 2381}, periodSeconds: 5, timeoutSeconds: 5}
          resources: {requests: {cpu: 250m, memory: 256Mi}, limits: {memory: 1Gi}}
          image: synod:0.2.0
          env: [{name: SYNOD_CLUSTER, value: /etc/synod/cluster.toml}]
          volumeMounts: [{name: cluster, mountPath: /etc/synod}]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
      volumes:
        - name: cluster
          secret:
            secretName: synod
            defaultMode: 288 # 0440
            items:
              - {key: cluster.toml, path: cluster.toml}
              - {key: ca.pem, path: ca.pem}
              - {key: client.pem, path: client.pem}
              - {key: gateway.pem, path: gateway.pem}
