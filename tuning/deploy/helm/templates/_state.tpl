{{/* What the chart records in Kubernetes, and reads back. Under `helm template`, every lookup is empty. */}}

{{/* The values that are fixed for the life of a volume. Each claim has them as an annotation. */}}
{{- define "lockstep.identity" -}}
initialGroup={{ .Values.initialGroup }},cells={{ .Values.cells }},clusterDomain={{ .Values.clusterDomain }}
{{- end }}

{{/* A key that the shared ConfigMap has only while the release has exactly these nodes. */}}
{{- define "lockstep.layoutKey" -}}
same-groups-and-replicas-{{ include "lockstep.pods" . | sha256sum | trunc 12 }}
{{- end }}

{{/* Takes `root` and a `kind`, and returns the nodes' objects that are not being deleted, as a JSON list. */}}
{{- define "lockstep.existing" -}}
{{- $found := list }}
{{- range (lookup "v1" .kind .root.Release.Namespace "").items }}
  {{- $labels := .metadata.labels | default dict }}
  {{- $isOwn := and (hasKey $labels "lockstep/group") (eq (get $labels "app.kubernetes.io/instance") $.root.Release.Name) }}
  {{- if and $isOwn (not .metadata.deletionTimestamp) }}{{ $found = append $found . }}{{ end }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{/* The names of the ready nodes, as a JSON list. */}}
{{- define "lockstep.readyPods" -}}
{{- $ready := list }}
{{- range $pod := include "lockstep.existing" (dict "root" . "kind" "Pod") | fromJsonArray }}
  {{- range .status.conditions }}
    {{- if and (eq .type "Ready") (eq .status "True") }}{{ $ready = append $ready $pod.metadata.name }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $ready }}
{{- end }}

{{/* The names of the nodes before this upgrade, as a JSON list. */}}
{{- define "lockstep.deployedPods" -}}
{{ lookup "v1" "ConfigMap" .Release.Namespace (include "lockstep.name" .) | dig "data" "pods" "[]" }}
{{- end }}
