# Clients reach a healthy member here.
apiVersion: v1
kind: Service
metadata:
  {{- include "synod.metadata" (list . "") | nindent 2 }}
  {{- with (.Values.service).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ (.Values.service).type | default "ClusterIP" }}
  selector: {{- include "synod.selector" . | nindent 4 }}
  ports: [{name: etcd, port: 2379}]
---
# Gives each pod a DNS name. Members must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata: {{- include "synod.metadata" (list . "-members" (include "synod.selector" . | fromYaml)) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "synod.selector" . | nindent 4 }}
  ports: [{name: synod, port: 7101}, {name: etcd, port: 2379}]
