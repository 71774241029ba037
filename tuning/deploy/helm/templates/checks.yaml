{{- /*
An upgrade can cost a quorum in two ways, and then runs `lockstep health` first:
- It removes a member. The check cannot reach the departing nodes, so it passes only if no cell lists them.
- It restarts a node while another is down. A StatefulSet updates in descending order, and ignores the lower pods' readiness.
  An unready node may be serving, so any running one counts.
*/}}
{{- $pods := include "lockstep.pods" . | fromJsonArray }}
{{- $departing := list }}
{{- range include "lockstep.deployedPods" . | fromJsonArray }}
  {{- if not (has . $pods) }}{{ $departing = append $departing . }}{{ end }}
{{- end }}

{{- $ready := include "lockstep.readyPods" . | fromJsonArray }}
{{- $running := list }}
{{- range include "lockstep.existing" (dict "root" . "kind" "Pod") | fromJsonArray }}
  {{- if and (eq .status.phase "Running") (has .metadata.name $pods) }}{{ $running = append $running .metadata.name }}{{ end }}
{{- end }}

{{- $endpoints := list }}
{{- $isRestartUnsafe := false }}
{{- range include "lockstep.groups" . | fromJsonArray }}
  {{- $isLowerPodDown := false }}
  {{- range .pods }}
    {{- if and $isLowerPodDown (has . $running) }}{{ $isRestartUnsafe = true }}{{ end }}
    {{- if has . $ready }}
      {{- $endpoints = append $endpoints . }}
    {{- else }}
      {{- $isLowerPodDown = true }}
    {{- end }}
  {{- end }}
{{- end }}

{{- if and $departing $ready (not $endpoints) }}
  {{- fail "this upgrade would remove every ready node; move the cells first, and wait until their new pods are ready" }}
{{- else if or $departing $isRestartUnsafe }}
{{- $addresses := include "lockstep.addresses" (dict "root" . "pods" (coalesce $endpoints $running $pods)) }}
{{- $suffix := ternary "upgrade-check" "check-without-removed-nodes" (empty $departing) }}
{{ include "lockstep.check" (dict "root" . "hook" "pre-upgrade" "suffix" $suffix "args" (list "health") "hidden" $departing "endpoints" $addresses) }}
---
{{- end }}

{{- /*
A rollback runs the hooks of its target, which know nothing of later groups. It is therefore allowed only between revisions
with the same nodes. The image has no shell, so `policy check` serves as `test -e`.
*/}}
{{- $exists := list "policy" "check" (printf "/etc/lockstep/shared/%s" (include "lockstep.layoutKey" .)) }}
{{ include "lockstep.check" (dict "root" . "hook" "pre-rollback" "suffix" "rollback-keeps-groups" "args" $exists) }}
---
{{- $lock := "/ls/helm-test/lock" }}
{{ include "lockstep.check" (dict "root" . "hook" "test" "suffix" "test" "args" (list "lock" $lock "--wait=30s" "--" "lockstep" "get" $lock)) }}
