{{- range include "lockstep.groups" . | fromJsonArray }}
{{- /* Three endpoints suffice, so growing beyond that restarts no pod. */}}
{{- $endpoints := include "lockstep.addresses" (dict "root" $ "pods" (slice .pods 0 (min 3 .replicas))) }}
{{- $group := dict "root" $ "component" "node" "suffix" .name "group" .name "settings" . "endpoints" $endpoints }}
{{- $config := include "lockstep.config" $group }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "lockstep.metadata" $group | nindent 2 }}
data:
  lockstep.toml: |
    cluster.members = {{ include "lockstep.initialMembers" $ }}
    {{- $config | nindent 4 }}
---
{{ include "lockstep.budget" $group }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "lockstep.metadata" $group | nindent 2 }}
  annotations:
    # Argo CD cannot run the check that precedes a removal.
    argocd.argoproj.io/sync-options: Prune=false
spec:
  serviceName: {{ include "lockstep.name" $ }}
  replicas: {{ .replicas }}
  # No node is ready until a majority runs. Updates still restart one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "lockstep.selector" $group | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "lockstep.podLabels" $group | nindent 8 }}
      annotations:
        {{- /* Running nodes do not need the list of members, so a change to it does not restart them. */}}
        {{- merge (dict "checksum/config" (sha256sum $config)) .podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "lockstep.pod" $group | nindent 6 }}
      {{- include "lockstep.placement" $group | nindent 6 }}
      {{- with .serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - {{- include "lockstep.container" $group | nindent 10 }}
          args: [serve, --config, /etc/lockstep/config/lockstep.toml, --log-format, json]
          {{- with .envFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: http, containerPort: 7402}
          {{- include "lockstep.probes" $group | nindent 10 }}
          resources: {{ toJson .resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/lockstep}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/lockstep/config, readOnly: true}
            {{- if $.Values.backup.claim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- include "lockstep.mounts" $group | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: config, configMap: {name: {{ include "lockstep.name" $ }}-{{ .name }}}}
        {{- with $.Values.backup.claim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- include "lockstep.volumes" $group | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
        annotations: {lockstep/identity: {{ include "lockstep.identity" $ | quote }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .storage.size }}}
{{- end }}
