{{- /*
`lockstep init` must run only on install. After the loss of all volumes, it would restart the fencing tokens from zero.

The Job is not a post-install hook, because `helm install --wait` runs those only once the pods are ready. That makes it part
of revision 1, which a rollback recreates. It therefore needs a ConfigMap that only the install creates and a rollback deletes.
*/ -}}
{{- if and .Release.IsInstall .Values.init.enabled }}
{{- $init := list . "init" }}
{{- range $hook, $policy := dict "pre-install" "before-hook-creation" "pre-rollback,post-delete" "before-hook-creation,hook-succeeded" }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "lockstep.metadata" $init | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: {{ $policy }}
---
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "lockstep.metadata" $init | nindent 2 }}
spec:
  # Also ends a Job that a rollback recreated.
  activeDeadlineSeconds: 3600
  template:
    metadata:
      labels:
        {{- include "lockstep.labels" $init | nindent 8 }}
    spec:
      {{- include "lockstep.pod" $init | nindent 6 }}
      restartPolicy: Never
      containers:
        - {{- include "lockstep.container" . | nindent 10 }}
          args: [init, --timeout, 10m]
          envFrom:
            - configMapRef: {name: {{ include "lockstep.name" . }}-init}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            {{- include "lockstep.mounts" . | nindent 12 }}
      volumes:
        {{- include "lockstep.volumes" $init | nindent 8 }}
{{- end }}
