{{/* The servers' pod template. Nothing in it depends on the number of members, so that a resize restarts no pod. */}}
{{- define "synod.serverPod" -}}
{{- $name := include "synod.name" . -}}
{{- $tls := .Values.tls -}}
{{- $hasCertManager := include "synod.hasCertManager" . -}}
{{- $hasGatewayTls := include "synod.hasGatewayTls" . -}}
{{- $servers := dict "matchLabels" (include "synod.selector" . | fromYaml) -}}

{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $servers -}}
{{- $antiAffinity := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $apart)) -}}
{{- if eq .Values.antiAffinity "required" -}}
{{- $antiAffinity = dict "requiredDuringSchedulingIgnoredDuringExecution" (list $apart) -}}
{{- end -}}
{{- $affinity := dict "podAntiAffinity" $antiAffinity -}}
{{- range $kind, $rules := .Values.affinity }}{{ $_ := set $affinity $kind $rules }}{{ end -}}

{{- /* Clients that follow the member list would reject a pod that the certificate doesn't name. */ -}}
{{- $mayLackPods := or $tls.gatewaySecret (and $tls.existingSecret (not $hasCertManager)) -}}
{{- $advertisesPods := or $tls.plaintextClients $tls.namesPods (not $mayLackPods) -}}
{{- $ownAddress := printf "%s-$(SYNOD_ID).%s:2379" $name (include "synod.domain" .) -}}

metadata:
  labels: {{ merge (include "synod.selector" . | fromYaml) (.Values.podLabels | default dict) | toJson }}
  annotations: {{ .Values.podAnnotations | default dict | toJson }}
spec:
  {{- include "synod.pod" . | nindent 2 }}
  affinity: {{ toJson $affinity }}
  {{- with .Values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- range . }}
    - {{ ternary . (merge (dict "labelSelector" $servers) .) (hasKey . "labelSelector") | toJson }}
    {{- end }}
  {{- end }}
  containers:
    - name: server
      {{- include "synod.container" . | nindent 6 }}
      command:
        - synod-server
        - --data-dir=/var/lib/synod
        # These addresses accept both IPv4 and IPv6.
        - --listen=[::]:7101
        - --gateway={{ if $tls.plaintextClients }}http://{{ end }}[::]:2379
        {{- if $advertisesPods }}
        - --name={{ $name }}-$(SYNOD_ID)
        - --advertise-client-urls={{ include "synod.scheme" . }}://{{ $ownAddress }}
        {{- else }}
        # A name from `gateways` gives the member an ID of its own, although its URL is shared.
        - --name={{ $ownAddress }}
        - --advertise-client-urls=https://{{ include "synod.serviceAddress" . }}
        {{- end }}
        {{- /* YAML reads an unquoted `off` as false. */}}
        - --heal-after={{ .Values.healAfter | default "off" }}
        {{- /* A restore forms the cluster itself, so that no client sees an empty store. */}}
        {{- if not (include "synod.restoredFrom" .) }}
        - --new-cluster
        {{- end }}
      {{- with .Values.extraArgs }}
      args: {{ toJson . }}
      {{- end }}
      env:
        - {name: SYNOD_CLUSTER, value: /etc/synod/cluster.toml}
        - name: SYNOD_ID
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
        {{- /* The server applies this only when it forms a cluster. Checkpoints, journals and history need the rest. */}}
        {{- if not (hasKey (.Values.env | default dict) "SYNOD_INITIAL_QUOTA_BYTES") }}
        - {name: SYNOD_INITIAL_QUOTA_BYTES, value: {{ include "synod.quota" . | default (div (include "synod.bytes" .Values.storage.size) 10) | quote }}}
        {{- end }}
        {{- if and $tls.allowAnonymousClients (not (hasKey (.Values.env | default dict) "SYNOD_ALLOW_ANONYMOUS_CLIENTS")) }}
        - {name: SYNOD_ALLOW_ANONYMOUS_CLIENTS, value: "1"}
        {{- end }}
        {{- /* The CA that the chart requests signs only for this cluster. */}}
        {{- if and $hasCertManager (or $tls.certManager.allowForeignCertificates (not (include "synod.hasOutsideIssuer" .))) }}
        - {name: SYNOD_ALLOW_FOREIGN_CERTIFICATES, value: "1"}
        {{- end }}
        {{- range $variable, $value := .Values.env }}
        - {name: {{ quote $variable }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
        {{- end }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
      ports: [{name: synod, containerPort: 7101}, {name: etcd, containerPort: 2379}]
      startupProbe: {httpGet: {path: /livez, port: 7101}, periodSeconds: 2, failureThreshold: 900}
      livenessProbe: {httpGet: {path: /livez, port: 7101}, timeoutSeconds: 60}
      # The volumes have one size, so they fill together. Clients must still reach a pod to delete keys.
      readinessProbe:
        httpGet: {path: "/readyz?strict&exclude=full_disk", port: 7101}
        # DNS may cache a replaced pod's old address for this long. Until then, not every peer can reach the new pod.
        # minReadySeconds can't replace this: with Parallel, Kubernetes ignores it or deletes all pods at once.
        initialDelaySeconds: 30
        periodSeconds: 5
        timeoutSeconds: 5
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: cluster, mountPath: /etc/synod}
        - {name: data, mountPath: /var/lib/synod}
        - {name: tmp, mountPath: /tmp}
        {{- if $hasGatewayTls }}
        - {name: gateway, mountPath: /etc/synod-gateway}
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - name: cluster
      projected:
        defaultMode: 288 # 0440
        sources:
          - configMap: {name: {{ quote $name }}}
          - secret: {name: {{ include "synod.tlsSecret" . | quote }}}
    - {name: tmp, emptyDir: {}}
    {{- if and $hasGatewayTls $hasCertManager }}
    - name: gateway
      projected:
        defaultMode: 288
        sources:
          - configMap: {name: {{ quote $name }}, items: [{key: gateway.toml, path: external.toml}]}
          - secret:
              name: {{ $tls.gatewaySecret | default (include "synod.tlsSecret" .) | quote }}
              items:
                - {key: tls.key, path: tls.key}
                - {key: ca.crt, path: ca.crt}
                # Under this name, the gateway also recognizes the users' certificates from the same issuer.
                - {key: tls.crt, path: gateway.pem}
    {{- else if $hasGatewayTls }}
    - {name: gateway, secret: {secretName: {{ quote $tls.gatewaySecret }}, defaultMode: 288}}
    {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{/* Not empty if the client port has a TLS directory of its own. */}}
{{- define "synod.hasGatewayTls" -}}
{{ if and (not .Values.tls.plaintextClients) (or .Values.tls.gatewaySecret (include "synod.hasCertManager" .)) }}true{{ end }}
{{- end }}

{{/* Identifies the pod template. A pod with another hash is restarted by the rollout. */}}
{{- define "synod.podHash" -}}
{{ include "synod.serverPod" . | fromYaml | toJson | sha256sum | trunc 16 }}
{{- end }}
