{{- if .Values.networkPolicy.enabled }}
{{- $release := include "lockstep.selector" (dict "root" .) | fromYaml -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "lockstep.metadata" (dict "root" . "keep" true) | nindent 2 }}
spec:
  podSelector: {matchLabels: {{ toJson $release }}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {{ include "lockstep.selector" (dict "root" . "component" "node") | fromYaml | toJson }}}}]
      ports: [{port: 7401}]
    - from: {{ prepend .Values.networkPolicy.clients (dict "podSelector" (dict "matchLabels" $release)) | toJson }}
      ports: [{port: 7400}, {port: 7402}, {port: 7410}]
{{- end }}
