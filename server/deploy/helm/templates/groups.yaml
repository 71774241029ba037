{{- range include "lockstep.groups" . | fromJsonArray }}
{{- $endpoints := include "lockstep.addresses" (dict "root" $ "pods" .pods) }}
{{- $group := dict "root" $ "component" "node" "suffix" .name "group" .name "keep" true "settings" . "endpoints" $endpoints }}
{{- range $index, $pod := .pods }}
---
# The node keeps this address when its pod is replaced, so DNS caches cannot delay its return.
apiVersion: v1
kind: Service
metadata:
  {{- include "lockstep.metadata" (set (omit $group "suffix") "suffix" (printf "%s-%d" $group.group $index)) | nindent 2 }}
spec:
  # Nodes must find each other in order to become ready, and a stopping node still votes.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: client, port: 7400}
    - {name: peer, port: 7401}
{{- end }}
---
{{ include "lockstep.budget" $group }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "lockstep.metadata" $group | nindent 2 }}
    {{- include "lockstep.checkLabel" $group | nindent 4 }}
spec:
  serviceName: {{ include "lockstep.name" $ }}-nodes
  replicas: {{ .replicas }}
  # OrderedReady would create no other pod while pod 0 is down.
  podManagementPolicy: Parallel
  # RollingUpdate would stop the last pod while an earlier one is down. The roll Job uses evictions, which obey the budget.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      {{- include "lockstep.selector" $group | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "lockstep.podLabels" $group | nindent 8 }}
      annotations:
        {{- include "lockstep.nodeAnnotations" $group | nindent 8 }}
    spec:
      # A stopping node serves its clients for up to 20 s.
      terminationGracePeriodSeconds: 30
      {{- include "lockstep.pod" $group | nindent 6 }}
      {{- include "lockstep.placement" $group | nindent 6 }}
      containers:
        - {{- include "lockstep.nodeContainer" $group | nindent 10 }}
          args: [serve, --config, /etc/lockstep/config/lockstep.toml, --log-format, json]
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: http, containerPort: 7402}
          {{- include "lockstep.probes" $group | nindent 10 }}
          resources: {{ include "lockstep.resources" .resources }}
      volumes:
        {{- include "lockstep.nodeVolumes" $group | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        # The template is immutable, so Kubernetes refuses a change to these values. Scaling down would ignore the budget.
        annotations:
          lockstep/identity: {{ include "lockstep.identity" $ | quote }}
          lockstep/replicas: {{ quote .replicas }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .storage.size }}}
{{- end }}
