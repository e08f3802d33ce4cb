{{- /* No policy is installed unasked. Policies add up, so this one could open what another has closed. */}}
{{- if and .Values.rootPassword.secret (not .Values.tls.secret) (not (kindIs "bool" .Values.networkPolicy.enabled)) }}
{{- fail "without tls.secret, any pod can bypass the root password through the peer port: set networkPolicy.enabled to true, or to false if something else protects that port" }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "balsa.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "balsa.selector" (list .) | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- include "balsa.selector" (list . "member") | nindent 14 }}
        - podSelector:
            matchLabels: {{- include "balsa.selector" (list . "read-replica") | nindent 14 }}
    - ports: [{port: 2379}]
      from:
        - podSelector:
            matchLabels: {{- include "balsa.selector" (list .) | nindent 14 }}
        {{- include "balsa.items" (list . .Values.networkPolicy.clients) | nindent 8 }}
    {{- /* A rule with an empty list would allow everyone. */}}
    {{- with .Values.networkPolicy.metrics }}
    - ports: [{port: 2381}]
      from: {{ include "balsa.expand" (list $ .) }}
    {{- end }}
  egress:
    - ports: [{port: 2379}, {port: 2380}]
      to:
        - podSelector:
            matchLabels: {{- include "balsa.selector" (list . "member") | nindent 14 }}
        - podSelector:
            matchLabels: {{- include "balsa.selector" (list . "read-replica") | nindent 14 }}
    {{- include "balsa.items" (list . .Values.networkPolicy.egress) | nindent 4 }}
{{- end }}
