# Synod's image. A published chart defaults to the image of its release; in a clone, you must set one.
# Write either a complete reference, or any of the parts. global.imageRegistry replaces the registry of the parts.
#   image: registry.example.com/synod:TAG
#   image: {registry: registry.example.com, repository: synod, tag: TAG, digest: "", pullPolicy: ""}
imagePullPolicy: IfNotPresent
# global.imagePullSecrets is added to these.
imagePullSecrets: []

# Objects are named RELEASE-CHART, where CHART is the alias in a parent chart. The first value replaces CHART,
# and the second the whole name. Neither can change after the installation.
nameOverride: ""
fullnameOverride: ""
# To add this cluster beside another one of the same release, set its full name here. That confirms that it is no rename.
additionalCluster: ""
# Under a parent chart, values of other etcd charts that ask for protection are refused, unless they are listed here.
# An example is [auth.rbac].
ignoredValues: []

# 1, 3 or 5. To change it later, see "Change the number of members" in docs/kubernetes.md.
members: 3
# The current number of members. Set it only during those steps.
resizeFrom: 0

# If true, an upgrade restarts no pod. A pod gets the new settings when you delete it.
manualRollout: false

# A server sizes its caches for its memory limit, and moves its keys to disk before they outgrow it.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 1Gi}

# Each member's volume. Kubernetes allows no later change of these values.
# An empty className selects global.storageClass, or else the default class. "-" always selects the default class.
storage:
  className: ""
  size: 20Gi

# The limit for all keys and values, such as 2Gi, or "off". If it is empty, a new cluster gets a tenth of storage.size,
# and an existing cluster keeps its quota.
quota: ""

# The Service for etcd clients, on port 2379.
service:
  type: ClusterIP
  annotations: {}

# How long a member with an empty volume waits before it replaces its disk, or "off".
healAfter: 30s

# Whether a separate node for each member is "preferred" or "required".
antiAffinity: preferred
nodeSelector: {}
tolerations: []
# A podAntiAffinity here replaces the rule of antiAffinity. Jobs use only the nodeAffinity.
affinity: {}
# A constraint without a labelSelector selects the servers.
topologySpreadConstraints: []
priorityClassName: ""

# For the pods of both the servers and the Jobs.
podLabels: {}
podAnnotations: {}
# Fields that replace those of the default, which runs as user and group 65532.
podSecurityContext: {}
# Leaves out the user and group IDs, so that OpenShift can assign them.
openshift: false

# More environment variables for the servers, such as SYNOD_AUDIT_LOG: "true".
env: {}
# More for the servers, in Kubernetes' own format. A variable in extraEnv can have a valueFrom.
extraEnv: []
extraArgs: []
extraVolumes: []
extraVolumeMounts: []

tls:
  # Serves etcd clients without TLS and without certificates. Connections between members stay encrypted.
  plaintextClients: false
  certManager:
    # Gets the certificates from cert-manager. All Secrets that these values name then have tls.crt, tls.key and ca.crt.
    enabled: false
    # An issuer such as {kind: Issuer, name: my-ca}. Without it, cert-manager creates a CA for this cluster.
    issuerRef: {}
    # Whether all certificates of your own issuer are etcd clients of this cluster, even those without its names.
    # If so, they have full access until you enable authentication.
    allowForeignCertificates:
  # A Secret with the .pem files of `synod admin certificates`. Without it, the chart creates a CA and all certificates.
  existingSecret: ""
  # A Secret with gateway.pem and ca.pem, if etcd clients should use a CA other than the cluster's.
  gatewaySecret: ""
  # Lets that Secret lack ca.pem, so that etcd clients use TLS but need no certificate.
  # They have full access until you enable authentication.
  allowAnonymousClients: false
  # Whether your own certificate for etcd clients names the pods, NAME-1.NAME-members.NAMESPACE.svc and so on.
  # If so, each member advertises its own URL instead of the Service's.
  namesPods: false
  # Users who get a certificate, each in the Secret NAME-user-USER, or NAME-user-USER-cert with cert-manager.
  users: []
  # The DNS domain of the Kubernetes cluster, for the names in the gateways' certificate.
  clusterDomain: cluster.local

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  # A Secret with ca.pem and a user's client.pem. It is required with tls.existingSecret.
  existingSecret: ""

# Synod's alerts, for this cluster. It needs the ServiceMonitor.
prometheusRule:
  enabled: false
  labels: {}

backup:
  enabled: false
  schedule: "17 2 * * *"
  keep: 7
  # Without an existing claim, the chart creates the claim NAME-backups, which outlives the release.
  existingClaim: ""
  storage:
    className: ""
    size: 20Gi
  # A container that runs after each backup, and reads it in /backups. Write it in Kubernetes' own format, without a name.
  # Its fields replace the chart's securityContext and resources. `volumes` adds volumes to the pod. An empty image disables it.
  upload: {}
  # Uses no claim. The backup is then in an emptyDir, and only the upload keeps it.
  ephemeral: false

# Starts a new release from a backup. Its pods serve no client until the restore has finished.
restore:
  # A Job restores this file from this claim.
  claim: ""
  file: latest.backup
  # Instead of using a claim, run this container first. It has the format of backup.upload, and must write
  # /backups/$(BACKUP_FILE). That variable has the value of `file`.
  download: {}
  # Instead of running a Job, wait for `kubectl exec -i POD -- synod restore -`.
  piped: false
  # Passed as --bump-revision, if it is set. Without it, a restore reuses no revision. 0 keeps the backup's numbering.
  bumpRevision:
