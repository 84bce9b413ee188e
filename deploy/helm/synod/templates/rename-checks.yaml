{{- /* Refuses to rename a cluster. The claims are named after the StatefulSet, so under another name it would start empty. */}}
{{- $name := include "synod.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $set := include "synod.set" . }}
{{- $statefulSets := lookup "apps/v1" "StatefulSet" $namespace "" }}

{{- /*
Without `lookup`, as under Argo CD, only the values can show a release of 0.1.5, which ignored its alias.
That chart needed tls.existingSecret there, because it would have generated new keys at every sync.
*/}}
{{- $mayBeReleased := and .Values.tls.existingSecret (not (include "synod.hasCertManager" .)) }}
{{- if and (not $statefulSets) $mayBeReleased (ne .Chart.Name "synod") (not (or .Values.nameOverride .Values.fullnameOverride)) }}
{{- fail (join "\n" (list
  (printf "the alias %s would rename a cluster that the chart of 0.1.5 has installed, and Helm can't check here whether one exists. A renamed cluster starts with empty volumes." .Chart.Name)
  (printf "hint: add %snameOverride=synod if 0.1.5 has installed this release, and otherwise %[1]snameOverride=%s" $set .Chart.Name))) }}
{{- end }}

{{- /* This release's clusters: the name of each, with its label app.kubernetes.io/name. */}}
{{- $running := dict }}
{{- range $statefulSets.items }}
{{- $isOwn := dig "metadata" "annotations" "meta.helm.sh/release-name" "" . | eq $.Release.Name }}
{{- if and $isOwn (include "synod.runsServers" .) }}
{{- $_ := set $running .metadata.name (get .spec.selector.matchLabels "app.kubernetes.io/name") }}
{{- end }}
{{- end }}

{{- /* The claims and the ConfigMap outlive the StatefulSet, for example after `helm uninstall`. */}}
{{- $stored := dict }}
{{- if not $running }}
{{- range (lookup "v1" "PersistentVolumeClaim" $namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $cluster := regexReplaceAll "^data-(.+)-[0-9]+$" .metadata.name "${1}" }}
{{- if and (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (eq (get $labels "app.kubernetes.io/component") "server") }}
{{- if lookup "v1" "ConfigMap" $namespace $cluster | dig "data" "cluster.toml" "" }}
{{- $_ := set $stored $cluster (get $labels "app.kubernetes.io/name") }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The confirmation is a name, because Helm remembers values, and `true` would allow every later rename. */}}
{{- $clusters := $running | default $stored }}
{{- if not (or (hasKey $clusters $name) (eq $name (.Values.additionalCluster | default ""))) }}
{{- range $cluster, $app := $clusters }}
{{- fail (join "\n" (list
  (printf "these values would rename the cluster %s to %s, which would start with empty volumes. Nothing was changed." $cluster $name)
  (printf "If %s is meant to be a second cluster in this release, add %sadditionalCluster=%[1]s." $name $set)
  (printf "hint: to keep the cluster, add %snameOverride=%s %[1]sfullnameOverride=%[3]s" $set $app $cluster))) }}
{{- end }}
{{- end }}
