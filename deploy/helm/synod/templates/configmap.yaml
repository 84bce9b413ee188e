{{- $name := include "synod.name" . }}
{{- $domain := include "synod.domain" . }}
{{- $members := int .Values.members }}
{{- $ids := untilStep 1 (add1 $members | int) 1 }}

{{- /* The volumes outlive a release, so a new release of the same name may be the old cluster. */}}
{{- if or .Release.IsUpgrade (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-1" $name)) }}
{{- $from := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "members" $members | int }}
{{- if and (ne $from $members) (ne $from (int .Values.resizeFrom)) }}
{{- fail (include "synod.resizeSteps" (dict "root" . "from" $from)) }}
{{- end }}
{{- end }}
{{- /* Helm would remember such a value, and let a later change of `members` through. */}}
{{- if eq $members (int .Values.resizeFrom) }}
{{- fail (printf "resizeFrom must differ from members\nhint: unless you are resizing the cluster, add %sresizeFrom=0" (include "synod.set" .)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "synod.metadata" (list . "") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  members: {{ $members | quote }}
  chart: {{ .Chart.Version | quote }}
  {{- if include "synod.hasCertManager" . }}
  external.toml: |
    identity = ["/etc/synod/tls.crt", "/etc/synod/tls.key"]
    authority = "/etc/synod/ca.crt"
  gateway.toml: |
    identity = ["/etc/synod-gateway/gateway.pem", "/etc/synod-gateway/tls.key"]
    authority = "/etc/synod-gateway/ca.crt"
  {{- end }}
  cluster.toml: |
    name = "{{ $name }}"
    tls = "."
    {{- if include "synod.hasGatewayTls" . }}
    gateway_tls = "/etc/synod-gateway"
    {{- end }}
    # The pods are the members. The Service is listed so that `synod admin certificates` names it.
    gateways = [
      "{{ include "synod.serviceAddress" . }}",
      {{- range $ids }}
      "{{ $name }}-{{ . }}.{{ $domain }}:2379",
      {{- end }}
    ]
    {{- range list "acceptors" "proposers" "learners" }}
    {{ . }} = [
      {{- range $ids }}
      { id = {{ . }}, address = "{{ $name }}-{{ . }}.{{ $domain }}:7101" },
      {{- end }}
    ]
    {{- end }}

    # Values of 1.5 MiB, as in etcd. Limits are fixed when the cluster is formed.
    [limits]
    value_bytes = 1572864
