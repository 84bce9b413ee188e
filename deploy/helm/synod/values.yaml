# Required: Synod's image in your registry, with its tag or digest.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# 1, 3 or 5. To change it later, see "Change the number of members" in docs/kubernetes.md.
members: 3
# The current number of members. Set it only during those steps.
resizeFrom: 0

# A server sizes its caches for its memory limit, and moves its keys to disk before they outgrow it.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 1Gi}

# Each member's volume. Kubernetes allows no later change of these values. An empty className selects the default class.
storage:
  className: ""
  size: 20Gi

# How long a member with an empty volume waits before it replaces its disk, or "off".
healAfter: 30s

# Whether a separate node for each member is "preferred" or "required".
antiAffinity: preferred
nodeSelector: {}
tolerations: []

# More environment variables for the servers, such as SYNOD_AUDIT_LOG: "true".
env: {}

tls:
  # A Secret with the .pem files of `synod admin certificates`. Without it, the chart creates a CA and all certificates.
  existingSecret: ""
  # A Secret with gateway.pem and optionally ca.pem, if etcd clients should use a CA other than the cluster's.
  gatewaySecret: ""
  # Users for whom the chart's CA issues a certificate, each in the Secret NAME-user-USER.
  users: []
  # The DNS domain of the Kubernetes cluster, for the names in the gateways' certificate.
  clusterDomain: cluster.local

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  # A Secret with ca.pem and a user's client.pem. It is required with tls.existingSecret.
  existingSecret: ""

backup:
  enabled: false
  schedule: "17 2 * * *"
  keep: 7
  # Without an existing claim, the chart creates the claim NAME-backups, which outlives the release.
  existingClaim: ""
  storage:
    className: ""
    size: 20Gi

# Starts a new release from a backup. Its pods serve no client until the restore has finished.
restore:
  # A Job restores this file from this claim.
  claim: ""
  file: latest.backup
  # Instead of running a Job, wait for `kubectl exec -i POD -- synod restore -`.
  piped: false
  # Revisions to skip, so that clients of the old cluster never see one twice.
  # If the cluster has been restored since this backup was made, use the number in the log of that restore.
  bumpRevision: 2000000000000
