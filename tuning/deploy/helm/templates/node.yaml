{{- $node := list . "node" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "lockstep.metadata" $node | nindent 2 }}
data:
  lockstep.toml: |
    {{- include "lockstep.config" . | nindent 4 }}
  denied: {{ join "\n" .Values.tls.denyList | quote }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "lockstep.metadata" $node | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other in order to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "lockstep.selector" $node | nindent 4 }}
  ports:
    - {name: client, port: 7400}
    - {name: peer, port: 7401}
    - {name: http, port: 7402}
---
{{ include "lockstep.budget" $node }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "lockstep.metadata" $node | nindent 2 }}
spec:
  serviceName: {{ include "lockstep.name" . }}
  replicas: {{ .Values.node.replicas }}
  # No node is ready until a majority runs. Updates still restart one pod at a time.
  podManagementPolicy: Parallel
  # Time for a restarted node to catch up before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "lockstep.selector" $node | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "lockstep.labels" $node | nindent 8 }}
      annotations:
        {{- /* Running nodes do not need the list of members, so resizing does not restart them. */}}
        {{- $config := regexReplaceAll "cluster.members = .*" (include "lockstep.config" .) "" }}
        {{- merge (dict "checksum/config" (sha256sum $config)) .Values.node.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "lockstep.pod" $node | nindent 6 }}
      {{- with .Values.node.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - {{- include "lockstep.container" . | nindent 10 }}
          args: [serve, --config, /etc/lockstep/config/lockstep.toml, --log-format, json]
          envFrom: {{ toJson .Values.node.envFrom }}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: http, containerPort: 7402}
          {{- include "lockstep.probes" . | nindent 10 }}
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/lockstep}
            - {name: tmp, mountPath: /tmp}
            {{- include "lockstep.mounts" . | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- include "lockstep.volumes" $node | nindent 8 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.node.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.node.storage.size }}}
