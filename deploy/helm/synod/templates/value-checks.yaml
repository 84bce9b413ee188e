{{- /* Refuses values that values.schema.json can't judge. */}}
{{- $set := include "synod.set" . }}

{{- /*
A parent chart may keep its own keys among these values, and a schema can't tell whether there is a parent.
Under a parent, refuse only a key that differs from one of ours by case, separators or a plural.
*/}}
{{- $known := list
  "additionalCluster" "affinity" "antiAffinity" "backup" "enabled" "env" "extraArgs" "extraEnv" "extraVolumeMounts"
  "extraVolumes" "fullnameOverride" "global" "healAfter" "ignoredValues" "image" "imagePullPolicy" "imagePullSecrets" "manualRollout" "members"
  "nameOverride" "nodeSelector" "openshift" "podAnnotations" "podLabels" "podSecurityContext" "priorityClassName" "prometheusRule" "quota"
  "resizeFrom" "resources" "restore" "service" "serviceMonitor" "storage" "tls" "tolerations" "topologySpreadConstraints" }}
{{- range $key, $_ := .Values }}
{{- if not (has $key $known) }}
{{- range $known }}
{{- if eq (lower . | trimSuffix "s") (regexReplaceAll "[-_]" (lower $key) "" | trimSuffix "s") }}
{{- fail (printf "the value %q is unknown\nhint: write %q" $key .) }}
{{- end }}
{{- end }}
{{- if $.Chart.IsRoot }}
{{- fail (printf "the value %q is unknown\nhint: `helm show values` lists the chart's values" $key) }}
{{- end }}
{{- end }}
{{- end }}

{{- range $label, $_ := include "synod.selector" . | fromYaml }}
{{- if hasKey ($.Values.podLabels | default dict) $label }}
{{- fail (printf "podLabels can't set %s, because the selectors depend on it\nhint: remove that label" $label) }}
{{- end }}
{{- end }}

{{- $tls := .Values.tls }}
{{- if and $tls.plaintextClients $tls.gatewaySecret }}
{{- fail (printf "tls.gatewaySecret would protect nothing, because tls.plaintextClients is set\nhint: add %stls.gatewaySecret= or %[1]stls.plaintextClients=false" $set) }}
{{- end }}
{{- if and $tls.allowAnonymousClients (or (not $tls.gatewaySecret) (include "synod.hasCertManager" .)) }}
{{- fail (printf "tls.allowAnonymousClients would have no effect, because it needs tls.gatewaySecret, and doesn't work with cert-manager\nhint: add %stls.allowAnonymousClients=false" $set) }}
{{- end }}
{{- $allowsAnonymous := or $tls.allowAnonymousClients (contains "SYNOD_ALLOW_ANONYMOUS_CLIENTS" (toJson (list .Values.env .Values.extraEnv))) }}
{{- if and $tls.gatewaySecret (not $allowsAnonymous) (not (include "synod.hasCertManager" .)) }}
{{- $files := (lookup "v1" "Secret" .Release.Namespace $tls.gatewaySecret).data }}
{{- if and $files (not (hasKey $files "ca.pem")) }}
{{- fail (printf "the Secret %s has no ca.pem, so the servers couldn't verify etcd clients, and wouldn't start\nhint: add the clients' CA under that name. To admit clients without a certificate, add %stls.allowAnonymousClients=true" $tls.gatewaySecret $set) }}
{{- end }}
{{- end }}
{{- if and $tls.existingSecret $tls.users }}
{{- fail (printf "tls.users can't be used with tls.existingSecret, because the chart has no CA to sign their certificates\nhint: add %stls.users=null, and issue the certificates with your own CA" $set) }}
{{- end }}
{{- if and ($tls.certManager).issuerRef (or $tls.existingSecret (not $tls.certManager.enabled)) }}
{{- fail (printf "tls.certManager.issuerRef would have no effect, because the chart requests no certificate\nhint: add %stls.certManager.enabled=true, and leave tls.existingSecret empty" $set) }}
{{- end }}
{{- $backup := .Values.backup }}
{{- if and $backup.enabled $backup.ephemeral (not ($backup.upload).image) }}
{{- fail (printf "backup.ephemeral would discard every backup, because backup.upload has no image\nhint: set backup.upload, or add %sbackup.ephemeral=false" $set) }}
{{- end }}
{{- if and $backup.ephemeral $backup.existingClaim }}
{{- fail (printf "backup.existingClaim would have no effect, because backup.ephemeral uses no claim\nhint: add %sbackup.existingClaim= or %[1]sbackup.ephemeral=false" $set) }}
{{- end }}
{{- if and (.Values.prometheusRule).enabled (not .Values.serviceMonitor.enabled) }}
{{- fail (printf "prometheusRule.enabled needs the ServiceMonitor, because the rules select its job\nhint: add %sserviceMonitor.enabled=true" $set) }}
{{- end }}
