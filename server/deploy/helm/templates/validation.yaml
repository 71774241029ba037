{{- /* Rejects values that contradict each other or the existing volumes and StatefulSets. */}}

{{- $tls := .Values.tls }}
{{- if hasKey $tls "denyList" }}
  {{- $error := "tls.denyList has moved to the ConfigMap that tls.denyListConfigMap names; copy its entries there before you remove it" }}
  {{- fail (print $error ", or the denied keys work again; see \"Upgrade steps\" in docs/CHANGELOG.md") }}
{{- end }}
{{- if gt (list .Values.insecure (or $tls.nodeSecret $tls.proxySecret) $tls.certManager.issuerRef | compact | len) 1 }}
  {{- fail "set only one of the TLS Secrets, tls.certManager.issuerRef and insecure=true" }}
{{- end }}
{{- if and .Values.insecure .Values.admins }}
  {{- fail "admins needs TLS, without which nobody can authenticate; remove it or insecure=true" }}
{{- else if not (or .Values.insecure .Values.admins) }}
  {{- fail "set admins, such as {cert:ops}; otherwise every client certificate can take and revoke any lock until you apply a policy" }}
{{- end }}
{{- if and .Values.backup.claim .Values.backup.url }}
  {{- fail "set only one of backup.claim and backup.url" }}
{{- end }}
{{- if and .Values.initJob (not (or .Values.backup.claim .Values.backup.url)) }}
  {{- fail "initJob needs backup.claim or backup.url; only backups keep it from creating a second cluster after the loss of all volumes" }}
{{- end }}

{{- $groups := list }}
{{- range .Values.groups }}
  {{- if has .name $groups }}{{ fail (printf "group %s is listed twice" .name) }}{{ end }}
  {{- $groups = append $groups .name }}
{{- end }}

{{- /* Kubernetes refuses a limit below its request only halfway through an upgrade, or when it creates the pod. */}}
{{- $resourcesByOwner := dict }}
{{- range include "lockstep.groups" . | fromJsonArray }}{{ $_ := set $resourcesByOwner (print "group " .name) .resources }}{{ end }}
{{- if .Values.proxy.replicas }}{{ $_ := set $resourcesByOwner "the proxies" .Values.proxy.resources }}{{ end }}
{{- if .Values.roll.enabled }}{{ $_ := set $resourcesByOwner "the roll" .Values.roll.resources }}{{ end }}
{{- range $owner, $resources := $resourcesByOwner }}
  {{- range $resource, $limit := ($resources).limits }}
    {{- $request := get ($resources.requests | default dict) $resource }}
    {{- $isNull := kindIs "invalid" $limit }}
    {{- if and $request (not $isNull) }}
      {{- if lt (include "lockstep.number" $limit | float64) (include "lockstep.number" $request | float64) }}
        {{- $error := "the %s limit of %s, %v, is below the request, %v; raise the limit, or set a lower requests.%s in the same resources" }}
        {{- fail (printf $error $resource $owner $limit $request $resource) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The rest gives early errors where Helm can read the cluster. Under `helm template`, every lookup is empty. */}}
{{- $claims := list }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
  {{- $labels := .metadata.labels | default dict }}
  {{- $isOwn := and (hasKey $labels "lockstep/group") (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
  {{- if and $isOwn (not .metadata.deletionTimestamp) }}{{ $claims = append $claims .metadata }}{{ end }}
{{- end }}

{{- $pods := include "lockstep.pods" . | fromJsonArray }}
{{- $groupsWithClaims := list }}
{{- range $claims }}
  {{- $identity := dig "annotations" "lockstep/identity" "" . }}
  {{- if and $identity (ne $identity (include "lockstep.identity" $)) }}
    {{- fail (printf "%s was created with %s; keep those values, or follow \"Restore\" in docs/ops/kubernetes.md" .name $identity) }}
  {{- else if and $.Release.IsInstall (not (has (trimPrefix "data-" .name) $pods)) }}
    {{- fail (printf "%s may hold cells, but no pod would use it; install with the earlier groups and replicas" .name) }}
  {{- end }}
  {{- $groupsWithClaims = append $groupsWithClaims (get .labels "lockstep/group") }}
{{- end }}

{{- /* Kubernetes would refuse these changes halfway through an upgrade, which Helm 3 then cannot roll back. */}}
{{- range $group := include "lockstep.groups" . | fromJsonArray }}
  {{- $name := printf "%s-%s" (include "lockstep.name" $) $group.name }}
  {{- range ((lookup "apps/v1" "StatefulSet" $.Release.Namespace $name).spec).volumeClaimTemplates }}
    {{- $identity := get .metadata.annotations "lockstep/identity" }}
    {{- $replicas := get .metadata.annotations "lockstep/replicas" }}
    {{- $size := .spec.resources.requests.storage }}
    {{- $class := .spec.storageClassName | default "" }}
    {{- $error := "%s was created with %s, which Kubernetes cannot change; revert the change, or follow %q in docs/ops/kubernetes.md" }}
    {{- if ne $identity (include "lockstep.identity" $) }}
      {{- fail (printf $error $name $identity "Restore") }}
    {{- else if ne (include "lockstep.bytes" $size) (include "lockstep.bytes" $group.storage.size) }}
      {{- fail (printf $error $name (printf "storage.size %s" $size) "Add a group") }}
    {{- else if ne $class ($group.storage.className | default "") }}
      {{- fail (printf $error $name (printf "storage.className %q" $class) "Add a group") }}
    {{- else if ne (int $replicas) (int $group.replicas) }}
      {{- fail (printf $error $name (printf "replicas %s" $replicas) "Resize a group") }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $initial := .Values.initialGroup }}
{{- if has $initial $groups }}
  {{- $isDeployed := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-%s" (include "lockstep.name" .) $initial) }}
  {{- if and $groupsWithClaims (not (has $initial $groupsWithClaims)) (not $isDeployed) }}
    {{- fail (printf "the initial group %s would return without data, and could become a second cluster; give the group another name" $initial) }}
  {{- end }}
{{- else if and .Release.IsInstall (not $groupsWithClaims) (lookup "v1" "ServiceAccount" .Release.Namespace "default") }}
  {{- /* The lookup excludes `helm template`, for which every run is an install without claims. */}}
  {{- fail (printf "there are no volumes with data, so initialGroup must be one of the groups, not %s" $initial) }}
{{- end }}
