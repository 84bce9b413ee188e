{{- /* Refuses upgrades that would change an immutable field or lose the quorum. These checks need `lookup`, so `helm template` skips them. */}}
{{- if .Release.IsUpgrade }}
{{- $name := include "synod.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $set := include "synod.set" . }}
{{- $live := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- /* replacement-checks.yaml refuses the StatefulSet of another chart. */}}
{{- if and $live (not (include "synod.runsServers" $live)) }}{{ $live = dict }}{{ end }}

{{- if $live }}
{{- $app := get $live.spec.selector.matchLabels "app.kubernetes.io/name" }}
{{- if ne $app (include "synod.appName" .) }}
{{- fail (printf "this upgrade would change the selector of the StatefulSet %s, which is immutable. Nothing was changed.\nhint: add %snameOverride=%s %[2]sfullnameOverride=%[1]s" $name $set $app) }}
{{- end }}

{{- $size := (first $live.spec.volumeClaimTemplates).spec.resources.requests.storage | toString }}
{{- $areComparable := regexMatch "^([0-9.]+[MGT]i?){2}$" (print $size .Values.storage.size) }}
{{- if and $areComparable (ne (include "synod.bytes" $size) (include "synod.bytes" .Values.storage.size)) }}
{{- fail (printf "Kubernetes can't change storage.size of an installed release. Nothing was changed.\nhint: add %sstorage.size=%s. To get more space, enlarge each claim with `kubectl edit pvc data-%s-1` and so on, and raise `quota`" $set $size $name) }}
{{- end }}
{{- end }}

{{- /* Server-side apply can't remove the `rollingUpdate` that Kubernetes has filled in for the chart of 0.1.5. */}}
{{- $liveHash := dig "spec" "template" "metadata" "annotations" "synod/pod-hash" "" $live }}
{{- $needsClientSide := and (not $liveHash) (not (hasPrefix "v3." .Capabilities.HelmVersion.Version)) }}
{{- $manually := print $set "manualRollout=true" (ternary " --server-side=false" "" $needsClientSide) }}

{{- $liveConfig := (lookup "v1" "ConfigMap" $namespace $name).data | default dict }}
{{- $hadCertManager := get $liveConfig "external.toml" }}
{{- $tls := .Values.tls }}

{{- /* The chart of 0.1.6 didn't record its version, and admitted all certificates of an issuer. Without tls.users, the clients may rely on that. */}}
{{- $hasUnknownClients := and (include "synod.hasOutsideIssuer" .) (not (or $tls.users $tls.plaintextClients)) }}
{{- if and $live $hadCertManager (not $liveConfig.chart) $hasUnknownClients (kindIs "invalid" $tls.certManager.allowForeignCertificates) }}
{{- fail (join "\n" (list
  (printf "after this upgrade, an etcd client's certificate from the servers' issuer needs the DNS name USER.client.%s.synod.internal, or client.%[1]s.synod.internal for the access that it has now. Nothing was changed." $name)
  (printf "hint: when your clients have such certificates, add %stls.certManager.allowForeignCertificates=false. If the issuer serves only this cluster, set that value to true instead" $set))) }}
{{- end }}

{{- /* An upgrade that has lost its tls.existingSecret would create another CA, or return to one that was replaced. */}}
{{- if and $live (not (or $tls.existingSecret .Values.manualRollout)) (eq (empty $hadCertManager) (empty (include "synod.hasCertManager" .))) }}
{{- range $live.spec.template.spec.volumes }}
{{- range ternary (dig "projected" "sources" list .) list (eq .name "cluster") }}
{{- if and .secret (ne .secret.name (include "synod.tlsSecret" $)) }}
{{- fail (printf "this upgrade would replace the certificates in the Secret %s with the chart's, whose CA the members and clients may not trust. Nothing was changed.\nhint: add %stls.existingSecret=%[1]s. To replace the CA with a short outage, add %[3]s, and then delete all pods at once" .secret.name $set $manually) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $members := min .Values.members (dig "spec" "replicas" 0 $live) | int }}
{{- if and (gt $members 1) (not .Values.manualRollout) }}
{{- if and (dig "status" "readyReplicas" 0 $live) (ne (empty $hadCertManager) (empty (include "synod.hasCertManager" .))) }}
{{- fail (printf "tls.certManager.enabled can't change in a rolling update, because old and new pods wouldn't trust each other. Nothing was changed.\nhint: if a short outage is acceptable, add %s, and then delete all pods at once" $manually) }}
{{- end }}

{{- /*
Kubernetes restarts pods from the highest number down. It waits for the higher ones, but ignores
unready pods with lower numbers. So count the unready pods below each ready pod that will restart.
*/}}
{{- $hash := include "synod.podHash" . }}
{{- $tolerated := div $members 2 }}
{{- $unready := list }}
{{- $victim := "" }}
{{- range untilStep 1 (add1 $members | int) 1 }}
{{- $podName := printf "%s-%d" $name . }}
{{- $pod := lookup "v1" "Pod" $namespace $podName }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) }}
{{- $unready = append $unready $podName }}
{{- else if and (ge (len $unready) $tolerated) (ne $hash (dig "metadata" "annotations" "synod/pod-hash" "" $pod)) }}
{{- $victim = $podName }}
{{- end }}
{{- end }}

{{- /* Without a quorum there is none to lose, and the upgrade may be the repair. */}}
{{- $hasQuorum := le (len $unready) $tolerated }}
{{- $startsRollout := or (ne $hash $liveHash) (eq $live.spec.updateStrategy.type "OnDelete") }}
{{- if and $victim $hasQuorum $startsRollout }}
{{- fail (join "\n" (list
  (printf "this upgrade would restart %s while %s %s not ready, so the cluster would lose its quorum. Nothing was changed." $victim (join " and " $unready) (ternary "is" "are" (eq 1 (len $unready))))
  (printf "If this upgrade is the repair, add %s, and delete the unready pods. When they are ready, upgrade with %smanualRollout=false." $manually $set)
  "hint: repeat this command when all pods are ready")) }}
{{- end }}
{{- end }}
{{- end }}
