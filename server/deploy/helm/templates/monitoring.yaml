{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor }}
{{- $hosts := dict "node" (include "lockstep.clientHost" .) }}
{{- if .Values.proxy.replicas }}
  {{- $_ := set $hosts "proxy" (printf "%s-proxy.%s" (include "lockstep.name" .) (include "lockstep.domain" .)) }}
{{- end }}
{{- range $role, $host := $hosts }}
{{- $pods := dict "root" $ "component" $role "suffix" $role }}
{{- $group := ternary (first $.Values.groups).name "" (eq $role "node") }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "lockstep.metadata" $pods | nindent 2 }}
    {{- with $monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "lockstep.selector" $pods | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      {{- if not $.Values.insecure }}
      scheme: https
      tlsConfig:
        # Prometheus dials the pod's IP address, which no certificate has.
        serverName: {{ $host }}
        ca: {secret: {name: {{ include "lockstep.secret" (dict "root" $ "group" $group) | quote }}, key: ca.crt}}
      {{- if and $monitoring.tokenSecret (eq $role "node") }}
      authorization: {credentials: {name: {{ quote $monitoring.tokenSecret }}, key: token}}
      {{- end }}
      {{- end }}
      # The alerts need these labels, and an instance that survives a change of address.
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ ternary "lockstep" "lockstep-proxy" (eq $role "node") }}}
        - {action: replace, targetLabel: cluster, replacement: "{{ $.Release.Namespace }}/{{ $.Release.Name }}"}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
{{- if $monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "lockstep.metadata" (dict "root" .) | nindent 2 }}
    {{- with $monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "alerts.yml" | replace "runbook_url: " (print "runbook_url: " $monitoring.runbookPrefix) | nindent 2 }}
{{- end }}
