{{- if .Values.proxy.replicas }}
{{- $proxy := list . "proxy" }}
{{- $host := printf "%s-proxy" (include "lockstep.name" .) }}
{{- $qualified := printf "%s.%s" $host .Release.Namespace -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "lockstep.metadata" $proxy | nindent 2 }}
spec:
  selector:
    {{- include "lockstep.selector" $proxy | nindent 4 }}
  ports:
    - {name: api, port: 7410, targetPort: http}
---
{{ include "lockstep.budget" $proxy }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "lockstep.metadata" $proxy | nindent 2 }}
spec:
  replicas: {{ .Values.proxy.replicas }}
  selector:
    matchLabels:
      {{- include "lockstep.selector" $proxy | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "lockstep.labels" $proxy | nindent 8 }}
      annotations: {{ toJson .Values.proxy.podAnnotations }}
    spec:
      {{- include "lockstep.pod" $proxy | nindent 6 }}
      containers:
        - {{- include "lockstep.container" . | nindent 10 }}
          args:
            - proxy
            - --listen=0.0.0.0:7410
            - --drain-delay=5s
            - --log-format=json
            {{- if .Values.insecure }}
            - --insecure
            - --hosts={{ $host }},{{ $qualified }},{{ $qualified }}.svc,{{ $qualified }}.svc.{{ .Values.clusterDomain }}
            {{- else }}
            - --tls-deny-list=/etc/lockstep/config/denied
            {{- end }}
            {{- range .Values.proxy.args }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7410}
          {{- include "lockstep.probes" . | nindent 10 }}
          resources: {{ toJson .Values.proxy.resources }}
          volumeMounts:
            {{- include "lockstep.mounts" . | nindent 12 }}
      volumes:
        {{- include "lockstep.volumes" $proxy | nindent 8 }}
{{- end }}
