{{- define "lockstep.initPod" -}}
metadata:
  labels:
    {{- include "lockstep.podLabels" . | nindent 4 }}
  annotations: {{ toJson .settings.podAnnotations }}
spec:
  {{- include "lockstep.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - {{- include "lockstep.container" . | nindent 6 }}
      args: [init, --timeout=10m]
      resources:
        requests: {cpu: 10m, memory: 32Mi}
      volumeMounts:
        {{- include "lockstep.mounts" . | nindent 8 }}
  volumes:
    {{- include "lockstep.volumes" . | nindent 4 }}
{{- end }}

{{- range include "lockstep.groups" . | fromJsonArray }}
{{- if and $.Values.initJob (eq .name $.Values.initialGroup) }}
{{- $endpoints := include "lockstep.addresses" (dict "root" $ "pods" .pods) }}
{{- $job := dict "root" $ "component" "init" "group" .name "settings" . "endpoints" $endpoints }}
{{- $pod := include "lockstep.initPod" $job }}
{{- /* A Job is immutable, so another pod needs another name. Running `init` again changes nothing. */}}
{{- $_ := set $job "suffix" (printf "init-%s" (sha256sum $pod | trunc 8)) }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "lockstep.metadata" $job | nindent 2 }}
spec:
  # A refusal is final. Otherwise a retry could succeed while an operator moves the backups.
  podFailurePolicy:
    rules: [{action: FailJob, onExitCodes: {operator: In, values: [70]}}]
  template:
    {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
