{{- /* Rejects values that contradict each other or the existing volumes. */}}

{{- $tls := .Values.tls }}
{{- if gt (list .Values.insecure (or $tls.nodeSecret $tls.proxySecret) $tls.certManager.issuerRef | compact | len) 1 }}
  {{- fail "set only one of the TLS Secrets, tls.certManager.issuerRef and insecure=true" }}
{{- end }}
{{- if and .Values.insecure .Values.admins }}
  {{- fail "admins needs TLS, without which nobody can authenticate; remove it or insecure=true" }}
{{- else if not (or .Values.insecure .Values.admins) }}
  {{- fail "set admins, such as {cert:ops}; otherwise every client certificate controls the cluster" }}
{{- end }}
{{- if and .Values.backup.claim .Values.backup.url }}
  {{- fail "set only one of backup.claim and backup.url" }}
{{- end }}

{{- $groups := list }}
{{- range .Values.groups }}
  {{- if has .name $groups }}{{ fail (printf "group %s is listed twice" .name) }}{{ end }}
  {{- $groups = append $groups .name }}
{{- end }}

{{- $pods := include "lockstep.pods" . | fromJsonArray }}
{{- $groupsWithClaims := list }}
{{- range include "lockstep.existing" (dict "root" . "kind" "PersistentVolumeClaim") | fromJsonArray }}
  {{- $claim := .metadata.name }}
  {{- $isUsed := has (trimPrefix "data-" $claim) $pods }}
  {{- $identity := dig "annotations" "lockstep/identity" "" .metadata }}
  {{- if hasKey .metadata.labels "lockstep/superseded" }}
    {{- if $isUsed }}
      {{- fail (printf "%s predates a restore, and its node would grant the same locks as the restored cluster; give the group another name" $claim) }}
    {{- end }}
  {{- else if and $identity (ne $identity (include "lockstep.identity" $)) }}
    {{- fail (printf "%s was created with %s; keep those values, or follow \"Restore\" in docs/ops/kubernetes.md" $claim $identity) }}
  {{- else if and $.Release.IsInstall (not $isUsed) }}
    {{- fail (printf "%s may hold cells, but no pod would use it; install with the earlier groups and replicas" $claim) }}
  {{- else }}
    {{- $groupsWithClaims = append $groupsWithClaims (get .metadata.labels "lockstep/group") }}
  {{- end }}
{{- end }}

{{- $initial := .Values.initialGroup }}
{{- if has $initial $groups }}
  {{- $isDeployed := has (include "lockstep.initialMembers" . | fromJsonArray | first) (include "lockstep.deployedPods" . | fromJsonArray) }}
  {{- if and $groupsWithClaims (not (has $initial $groupsWithClaims)) (not $isDeployed) }}
    {{- fail (printf "the initial group %s would return without data, and could become a second cluster; give the group another name" $initial) }}
  {{- end }}
{{- else if and .Release.IsInstall (not $groupsWithClaims) (lookup "v1" "ServiceAccount" .Release.Namespace "default") }}
  {{- /* The lookup excludes `helm template`, for which every run is an install without claims. */}}
  {{- fail (printf "there are no volumes with data, so initialGroup must be one of the groups, not %s" $initial) }}
{{- end }}
