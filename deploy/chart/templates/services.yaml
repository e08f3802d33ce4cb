{{- $groups := list (dict "component" "member" "suffix" "" "headless" "-members" "service" .Values.service) }}
{{- if .Values.readReplicas.count }}
{{- $groups = append $groups (dict "component" "read-replica" "suffix" "-replicas" "headless" "-replica-pods" "service" .Values.readReplicas.service) }}
{{- end }}
{{- $isProtected := and .Values.tls.secret (or .Values.tls.clientCertificates .Values.rootPassword.secret) }}
{{- range $groups }}
{{- $selector := include "balsa.selector" (list $ .component) }}
{{- if and (ne .service.type "ClusterIP") (not $isProtected) }}
{{- fail "a service that is open to the outside needs tls.secret, and either tls.clientCertificates or rootPassword.secret" }}
{{- end }}
{{- if and .service.loadBalancerSourceRanges (ne .service.type "LoadBalancer") }}
{{- fail "loadBalancerSourceRanges needs a service of the type LoadBalancer" }}
{{- end }}
---
# The Service for clients. It routes only to pods that are ready.
apiVersion: v1
kind: Service
metadata: {{- include "balsa.metadata" (list $ .suffix) | nindent 2 }}
  annotations: {{ include "balsa.expand" (list $ .service.annotations) }}
spec:
  type: {{ .service.type }}
  {{- with .service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: client, port: 2379}
---
# The headless Service gives each pod a host name. It includes pods that are not ready, because a
# pod becomes ready only after the other members have reached it.
apiVersion: v1
kind: Service
metadata: {{- include "balsa.metadata" (list $ .headless (fromYaml $selector)) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
{{- end }}
