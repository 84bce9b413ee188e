{{- $name := include "synod.name" . }}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "synod.selector" . | fromYaml)) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "synod.labels" . | nindent 4 }}
  {{- with include "synod.restoredFrom" . }}
  annotations: {synod/restored-from: {{ quote . }}}
  {{- end }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.members }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  # DNS may cache a replaced pod's old address for this long. Until then, not every peer can reach the new pod.
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "synod.selector" . | nindent 6 }}
  # Nothing in it depends on the number of members, so that a resize restarts no pod.
  template:
    metadata:
      labels: {{- include "synod.selector" . | nindent 8 }}
    spec:
      {{- include "synod.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $apart }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $apart }}}]
          {{- end }}
      containers:
        - name: server
          {{- include "synod.container" . | nindent 10 }}
          command:
            - synod-server
            - --data-dir=/var/lib/synod
            - --listen=0.0.0.0:7101
            - --gateway=0.0.0.0:2379
            - --name={{ $name }}-$(SYNOD_ID)
            - --advertise-client-urls=https://{{ $name }}.{{ .Release.Namespace }}.svc:2379
            {{- /* YAML reads an unquoted `off` as false. */}}
            - --heal-after={{ .Values.healAfter | default "off" }}
            {{- /* A restore forms the cluster itself, so that no client sees an empty store. */}}
            {{- if not (include "synod.restoredFrom" .) }}
            - --new-cluster
            {{- end }}
          env:
            - {name: SYNOD_CLUSTER, value: /etc/synod/cluster.toml}
            - name: SYNOD_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            {{- range $variable, $value := .Values.env }}
            - {name: {{ quote $variable }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
            {{- end }}
          ports: [{name: synod, containerPort: 7101}, {name: etcd, containerPort: 2379}]
          startupProbe: {httpGet: {path: /livez, port: 7101}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /livez, port: 7101}, timeoutSeconds: 60}
          readinessProbe: {httpGet: {path: "/readyz?strict", port: 7101}, periodSeconds: 5, timeoutSeconds: 5}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: cluster, mountPath: /etc/synod}
            - {name: data, mountPath: /var/lib/synod}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.gatewaySecret }}
            - {name: gateway, mountPath: /etc/synod-gateway}
            {{- end }}
      volumes:
        - name: cluster
          projected:
            defaultMode: 288 # 0440
            sources:
              - configMap: {name: {{ $name }}}
              - secret: {name: {{ include "synod.tlsSecret" . }}}
        - {name: tmp, emptyDir: {}}
        {{- with .Values.tls.gatewaySecret }}
        - {name: gateway, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec: {{- include "synod.claim" .Values.storage | nindent 8 }}
