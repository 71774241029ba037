{{/* The helpers take the root context, or a list of it and a component: node, proxy or init. */}}

{{/* The StatefulSet controller adds a hash to this name, within the 63 characters of a label. */}}
{{- define "lockstep.name" -}}
{{- $name := ternary .Release.Name (printf "%s-lockstep" .Release.Name) (contains "lockstep" .Release.Name) -}}
{{- if gt (len $name) 52 }}{{ fail "the release name is too long; use at most 43 characters" }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The parent domain of the nodes' host names. */}}
{{- define "lockstep.domain" -}}
{{ include "lockstep.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The first nodes suffice, because clients learn the others. This list does not change when the cluster grows beyond 3. */}}
{{- define "lockstep.endpoints" -}}
{{- range $index := until (int (min 3 .Values.node.replicas)) -}}
{{ if $index }},{{ end }}{{ include "lockstep.name" $ }}-{{ $index }}.{{ include "lockstep.domain" $ }}:7400
{{- end -}}
{{- end }}

{{- define "lockstep.config" -}}
{{- $members := list }}
{{- range until (int .Values.node.replicas) }}
{{- $members = append $members (printf "%s-%d" (include "lockstep.name" $) .) }}
{{- end -}}
data = "/var/lib/lockstep"
admins = {{ toJson .Values.admins }}
cluster.members = {{ toJson $members }}
cluster.client = "{name}.{{ include "lockstep.domain" . }}:7400"
cluster.peer = "{name}.{{ include "lockstep.domain" . }}:7401"
cluster.cells = {{ .Values.node.cells }}
{{- with .Values.node.shards }}
cluster.shards = {{ . }}
{{- end }}
listen.client = "0.0.0.0:7400"
listen.peer = "0.0.0.0:7401"
listen.http = "0.0.0.0:7402"
{{- if .Values.insecure }}
insecure = true
{{- else }}
tls.ca = "/etc/lockstep/tls/ca.crt"
tls.cert = "/etc/lockstep/tls/tls.crt"
tls.key = "/etc/lockstep/tls/tls.key"
tls.deny_list = "/etc/lockstep/config/denied"
{{- end }}
{{ .Values.node.config }}
{{- end }}

{{- define "lockstep.selector" -}}
app.kubernetes.io/name: lockstep
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* A pod's labels. The init Job uses the nodes' settings. */}}
{{- define "lockstep.labels" -}}
{{- $values := ternary (first .).Values.proxy (first .).Values.node (eq (last .) "proxy") -}}
{{ merge (include "lockstep.selector" . | fromYaml) $values.podLabels | toYaml }}
{{- end }}

{{/* The nodes' objects have no suffix, which keeps their host names short. */}}
{{- define "lockstep.metadata" -}}
{{- $root := first . -}}
name: {{ include "lockstep.name" $root }}{{ if ne (last .) "node" }}-{{ last . }}{{ end }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "lockstep.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{/* The common part of a pod's spec. The init Job uses the nodes' settings. */}}
{{- define "lockstep.pod" -}}
{{- $root := first . }}
{{- $values := ternary $root.Values.proxy $root.Values.node (eq (last .) "proxy") -}}
automountServiceAccountToken: false
{{- /* Service links would add variables that start with LOCKSTEP_. */}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  {{- if and (eq (last .) "node") $values.seccompProfile }}
  seccompProfile: {type: Localhost, localhostProfile: {{ quote $values.seccompProfile }}}
  {{- else }}
  seccompProfile: {type: RuntimeDefault}
  {{- end }}
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
priorityClassName: {{ quote $values.priorityClassName }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations: {{ toJson $values.tolerations }}
{{- if ne (last .) "init" }}
affinity: {{ toJson $values.affinity }}
topologySpreadConstraints:
  {{- range $key, $label := dict "zones" "topology.kubernetes.io/zone" "hosts" "kubernetes.io/hostname" }}
  - topologyKey: {{ $label }}
    maxSkew: 1
    whenUnsatisfiable: {{ get $values.spread $key }}
    labelSelector:
      matchLabels:
        {{- include "lockstep.selector" $ | nindent 8 }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The common part of a container. The variables also serve commands under `kubectl exec`. */}}
{{- define "lockstep.container" -}}
name: lockstep
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - {name: LOCKSTEP_ENDPOINTS, value: {{ include "lockstep.endpoints" . | quote }}}
  {{- if not .Values.insecure }}
  - {name: LOCKSTEP_TLS_CA, value: /etc/lockstep/tls/ca.crt}
  - {name: LOCKSTEP_TLS_CERT, value: /etc/lockstep/tls/tls.crt}
  - {name: LOCKSTEP_TLS_KEY, value: /etc/lockstep/tls/tls.key}
  {{- end }}
{{- end }}

{{- define "lockstep.probes" -}}
{{- $target := printf "port: http, scheme: %s" (ternary "HTTP" "HTTPS" .Values.insecure) -}}
{{- /* A node responds only after it has replayed its WAL. */ -}}
startupProbe: {httpGet: {path: /livez, {{ $target }}}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 150}
livenessProbe: {httpGet: {path: /livez, {{ $target }}}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: /readyz, {{ $target }}}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 3}
{{- end }}

{{- define "lockstep.mounts" -}}
- {name: config, mountPath: /etc/lockstep/config, readOnly: true}
{{- if not .Values.insecure }}
- {name: tls, mountPath: /etc/lockstep/tls, readOnly: true}
{{- end }}
{{- end }}

{{- define "lockstep.volumes" -}}
{{- $root := first . }}
{{- $key := ternary "proxySecret" "nodeSecret" (eq (last .) "proxy") }}
{{- $secret := get $root.Values.tls $key }}
{{- if eq (empty $secret) (not $root.Values.insecure) }}
{{- fail (printf "set either tls.%s or, if every pod on the network is trusted, insecure=true, but not both" $key) }}
{{- end }}
{{- if and $root.Values.insecure $root.Values.admins }}
{{- fail "admins needs TLS, without which nobody can authenticate; remove it or insecure=true" }}
{{- else if not (or $root.Values.insecure $root.Values.admins) }}
{{- fail "set admins, such as {cert:ops}; otherwise every client certificate controls the cluster" }}
{{- end -}}
- {name: config, configMap: {name: {{ include "lockstep.name" $root }}}}
{{- with $secret }}
- {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
{{- end }}
{{- end }}

{{- define "lockstep.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "lockstep.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "lockstep.selector" . | nindent 6 }}
{{- end }}
