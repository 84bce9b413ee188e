{{- $name := include "synod.name" . }}
# Clients reach a healthy member here.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "synod.labels" . | nindent 4 }}
spec:
  selector: {{- include "synod.selector" . | nindent 4 }}
  ports: [{name: etcd, port: 2379}]
---
# Gives each pod a DNS name. Members must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  labels: {{- include "synod.selector" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "synod.selector" . | nindent 4 }}
  ports: [{name: synod, port: 7101}]
