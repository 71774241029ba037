{{/* Names, groups and the configuration. Unless stated otherwise, a helper takes the root context. */}}

{{/* With a group's name and the StatefulSet controller's hash, this must fit the 63 characters of a label. */}}
{{- define "lockstep.name" -}}
{{- $name := ternary .Release.Name (printf "%s-lockstep" .Release.Name) (contains "lockstep" .Release.Name) -}}
{{- if gt (len $name) 39 }}{{ fail "the release name is too long; use at most 30 characters" }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The parent domain of all Services in the namespace, including those of other applications. */}}
{{- define "lockstep.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The Service over the ready nodes of all groups. */}}
{{- define "lockstep.clientHost" -}}
{{ include "lockstep.name" . }}-client.{{ include "lockstep.domain" . }}
{{- end }}

{{/* The Service that also leads to nodes without data. */}}
{{- define "lockstep.nodesHost" -}}
{{ include "lockstep.name" . }}-nodes.{{ include "lockstep.domain" . }}
{{- end }}

{{/* A node's IPv6 listener does not accept IPv4. */}}
{{- define "lockstep.listenHost" -}}
{{ if .Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}
{{- end }}

{{/* The values that are fixed for the life of a volume. Each claim has them as an annotation. */}}
{{- define "lockstep.identity" -}}
initialGroup={{ .Values.initialGroup }},cells={{ .Values.cells }},clusterDomain={{ .Values.clusterDomain }}
{{- end }}

{{- define "lockstep.identityKey" -}}
{{ include "lockstep.identity" . | replace "=" "-" | replace "," "_" }}
{{- end }}

{{/* The comma-separated names of the proxies' two Services. */}}
{{- define "lockstep.proxyHosts" -}}
{{- $hosts := list }}
{{- range list "proxy" "proxy-headless" }}
  {{- $service := printf "%s-%s" (include "lockstep.name" $) . }}
  {{- $hosts = append $hosts $service }}
  {{- range list $.Release.Namespace (printf "%s.svc" $.Release.Namespace) (include "lockstep.domain" $) }}
    {{- $hosts = append $hosts (printf "%s.%s" $service .) }}
  {{- end }}
{{- end }}
{{- join "," $hosts }}
{{- end }}

{{/* Takes `root` and `pods`, and returns their comma-separated client addresses. */}}
{{- define "lockstep.addresses" -}}
{{- range $index, $pod := .pods }}{{ if $index }},{{ end }}{{ $pod }}.{{ include "lockstep.domain" $.root }}:7400{{ end -}}
{{- end }}

{{/* The groups as a JSON list. Each has the defaults from `node`, and the names of its `pods`. */}}
{{- define "lockstep.groups" -}}
{{- $groups := list }}
{{- range .Values.groups }}
  {{- $group := mergeOverwrite (deepCopy $.Values.node) . }}
  {{- $pods := list }}
  {{- range until (int $group.replicas) }}
    {{- $pods = append $pods (printf "%s-%s-%d" (include "lockstep.name" $) $group.name .) }}
  {{- end }}
  {{- $groups = append $groups (set $group "pods" $pods) }}
{{- end }}
{{- toJson $groups }}
{{- end }}

{{/* The names of all nodes, as a sorted JSON list. */}}
{{- define "lockstep.pods" -}}
{{- $pods := list }}
{{- range include "lockstep.groups" . | fromJsonArray }}{{ $pods = concat $pods .pods }}{{ end }}
{{- sortAlpha $pods | toJson }}
{{- end }}

{{/* Takes a Kubernetes quantity, and returns its value without a unit. */}}
{{- define "lockstep.number" -}}
{{- $quantity := toString . | trim }}
{{- $unit := regexFind "[A-Za-z]*$" $quantity }}
{{- $decimal := dict "n" 1e-9 "u" 1e-6 "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 }}
{{- $binary := dict "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 "Ei" 1152921504606846976 }}
{{- $error := printf "cannot read the quantity %s; use Mi or Gi for a size, and m for CPU" $quantity }}
{{- get (merge $decimal $binary) $unit | required $error | mulf (trimSuffix $unit $quantity) }}
{{- end }}

{{/* Takes a quantity, and returns its bytes, rounded up. The API server stores 1.1Gi as 1181116006400m. */}}
{{- define "lockstep.bytes" -}}
{{ include "lockstep.number" . | ceil | int64 }}
{{- end }}

{{/* Takes a container's resources, and returns them as JSON. Helm can leave a null quantity, which Kubernetes reads as 0. */}}
{{- define "lockstep.resources" -}}
{{- $resources := default dict . | toJson | fromJson }}
{{- range $quantities := list $resources.limits $resources.requests }}
  {{- range $name, $quantity := $quantities }}
    {{- if kindIs "invalid" $quantity }}{{ $_ := unset $quantities $name }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $resources }}
{{- end }}

{{/* Takes a container's resources, and returns the MiB of memory that it is guaranteed. */}}
{{- define "lockstep.memoryMib" -}}
{{- $quantity := (.requests).memory | default (.limits).memory | required "resources needs a memory request or limit" }}
{{- div (include "lockstep.bytes" $quantity) 1048576 }}
{{- end }}

{{/* Takes `root` and a node's `settings`, and returns the cell quota that fits. See "Memory" in docs/design/shard.md. */}}
{{- define "lockstep.fittingQuotaMib" -}}
{{- $cells := .root.Values.cells }}
{{- $shards := min $cells (.settings.shards | default $cells) }}
{{- $buffers := mul 2 (max 256 (mul 64 $shards)) }}
{{- $caches := mul 32 $shards }}
{{- $watches := 256 }}
{{- $program := 96 }}
{{- $reserve := add $buffers $caches $watches $program }}
{{- $peakPerQuota := mulf 2.5 $cells }}
{{- $quota := divf (sub (include "lockstep.memoryMib" .settings.resources) $reserve) $peakPerQuota | int }}
{{- if lt $quota 1 }}
  {{- fail (printf "a node needs at least %dMi of memory; raise its resources" (add $reserve (ceil $peakPerQuota))) }}
{{- end }}
{{- $quota }}
{{- end }}

{{/* All nodes need the same quota, and a new group must not lower it. */}}
{{- define "lockstep.cellMemoryMib" -}}
{{- $quota := int .Values.cellMemoryMib }}
{{- if not $quota }}
  {{- $quota = include "lockstep.fittingQuotaMib" (dict "root" . "settings" .Values.node) | int }}
  {{- range include "lockstep.groups" . | fromJsonArray }}
    {{- if lt (include "lockstep.fittingQuotaMib" (dict "root" $ "settings" .) | int) $quota }}
      {{- fail (printf "group %s has too little memory for cells of %d MiB; raise its resources, or set cellMemoryMib" .name $quota) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $quota }}
{{- end }}

{{/*
`cluster.members`. Only these pods can be initialized or restored. Once their group is gone, the list names pods that do
not exist, so `lockstep init` cannot succeed.
*/}}
{{- define "lockstep.initialMembers" -}}
{{- $pods := list }}
{{- range until (int .Values.node.replicas) }}
  {{- $pods = append $pods (printf "%s-%s-%d" (include "lockstep.name" $) $.Values.initialGroup .) }}
{{- end }}
{{- range include "lockstep.groups" . | fromJsonArray }}
  {{- if eq .name $.Values.initialGroup }}{{ $pods = .pods }}{{ end }}
{{- end }}
{{- toJson $pods }}
{{- end }}

{{/* Takes `root` and a group's `settings`, and returns its configuration. */}}
{{- define "lockstep.config" -}}
{{- $values := .root.Values -}}
data = "/var/lib/lockstep"
admins = {{ toJson $values.admins }}
cell_memory_mib = {{ include "lockstep.cellMemoryMib" .root }}
cluster.members = {{ include "lockstep.initialMembers" .root }}
cluster.client = "{name}.{{ include "lockstep.domain" .root }}:7400"
cluster.peer = "{name}.{{ include "lockstep.domain" .root }}:7401"
cluster.cells = {{ $values.cells }}
{{- with .settings.shards }}
cluster.shards = {{ . }}
{{- end }}
listen.client = "{{ include "lockstep.listenHost" .root }}:7400"
listen.peer = "{{ include "lockstep.listenHost" .root }}:7401"
listen.http = "{{ include "lockstep.listenHost" .root }}:7402"
{{- if $values.insecure }}
insecure = true
{{- else }}
tls.ca = "/etc/lockstep/tls/ca.crt"
tls.cert = "/etc/lockstep/tls/tls.crt"
tls.key = "/etc/lockstep/tls/tls.key"
tls.deny_list = "/etc/lockstep/shared/denied"
{{- end }}
{{- if or $values.backup.claim $values.backup.url }}
backup.url = {{ $values.backup.url | default "/backups/" | quote }}
backup.interval = {{ quote $values.backup.interval }}
backup.keep = {{ int $values.backup.keep }}
{{- end }}
{{ .settings.config }}
{{- end }}

{{/* Takes `root` and a `group`, and returns the name of its TLS Secret. Without a group, returns that of the proxies. */}}
{{- define "lockstep.secret" -}}
{{- $key := ternary "proxySecret" "nodeSecret" (empty .group) }}
{{- if .root.Values.tls.certManager.issuerRef }}
  {{- printf "%s-%s-tls" (include "lockstep.name" .root) (.group | default "proxy") }}
{{- else }}
  {{- $error := printf "set tls.%s, tls.certManager.issuerRef or, if every pod on the network is trusted, insecure=true" $key }}
  {{- get .root.Values.tls $key | required $error }}
{{- end }}
{{- end }}
