{{- if and (ne .Values.service.type "ClusterIP") (not .Values.tls.secret) }}
{{- fail "a service that is open to the outside needs tls.secret" }}
{{- end }}
# For clients. Routes to the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "balsa.labels" (list .) | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "balsa.memberSelector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
---
# Gives each member a host name. Members must find each other before they can be ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-members
  labels: {{- include "balsa.labels" (list . (include "balsa.memberSelector" . | fromYaml)) | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "balsa.memberSelector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
