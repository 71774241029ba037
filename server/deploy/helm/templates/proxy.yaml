{{- if .Values.proxy.replicas }}
{{- $endpoints := printf "%s:7400,%s:7400" (include "lockstep.clientHost" .) (include "lockstep.nodesHost" .) }}
{{- $proxy := dict "root" . "component" "proxy" "suffix" "proxy" "settings" .Values.proxy "endpoints" $endpoints "clusterId" .Values.proxy.clusterId }}
{{- $memoryMib := include "lockstep.memoryMib" .Values.proxy.resources | int }}
{{- if lt $memoryMib 128 }}{{ fail "a proxy needs at least 128Mi of memory; raise its resources" }}{{ end -}}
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
# Resolves to each ready proxy, so that a client can avoid a dead one, which the Service above may pick again.
apiVersion: v1
kind: Service
metadata:
  {{- include "lockstep.metadata" (dict "root" . "component" "proxy" "suffix" "proxy-headless") | nindent 2 }}
spec:
  clusterIP: None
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
        {{- include "lockstep.podLabels" $proxy | nindent 8 }}
      annotations: {{ toJson .Values.proxy.podAnnotations }}
    spec:
      {{- include "lockstep.pod" $proxy | nindent 6 }}
      {{- include "lockstep.placement" $proxy | nindent 6 }}
      containers:
        - {{- include "lockstep.container" $proxy | nindent 10 }}
          args:
            - proxy
            - --listen={{ include "lockstep.listenHost" . }}:7410
            - --drain-delay=5s
            {{- /* The rest is for the program, the allocator and socket buffers. */}}
            - --memory-mib={{ div (mul 2 $memoryMib) 3 }}
            - --log-format=json
            {{- if .Values.insecure }}
            - --insecure
            - --hosts={{ include "lockstep.proxyHosts" . }}
            {{- else }}
            - --tls-deny-list=/etc/lockstep/shared/denied
            {{- end }}
            {{- range .Values.proxy.args }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7410}
          {{- include "lockstep.probes" $proxy | nindent 10 }}
          resources: {{ include "lockstep.resources" .Values.proxy.resources }}
          volumeMounts:
            {{- include "lockstep.mounts" $proxy | nindent 12 }}
      volumes:
        {{- include "lockstep.volumes" $proxy | nindent 8 }}
{{- end }}
