{{- $manager := .Values.tls.certManager }}
{{- if $manager.issuerRef }}
{{- $owners := list }}
{{- range include "lockstep.groups" . | fromJsonArray }}
  {{- /* A wildcard would cover every Service in the namespace. */}}
  {{- $names := list (include "lockstep.clientHost" $) (include "lockstep.nodesHost" $) "localhost" }}
  {{- $client := printf "%s-client" (include "lockstep.name" $) }}
  {{- $names = concat $names (list $client (printf "%s.%s" $client $.Release.Namespace) (printf "%s.%s.svc" $client $.Release.Namespace)) }}
  {{- range .pods }}{{ $names = append $names (printf "%s.%s" . (include "lockstep.domain" $)) }}{{ end }}
  {{- $owners = append $owners (dict "root" $ "component" "node" "suffix" .name "group" .name "keep" true "names" $names) }}
{{- end }}
{{- if .Values.proxy.replicas }}
  {{- $names := concat (include "lockstep.proxyHosts" . | splitList ",") $manager.proxyHosts }}
  {{- $owners = append $owners (dict "root" $ "component" "proxy" "suffix" "proxy" "names" $names) }}
{{- end }}
{{- range $owners }}
{{- $role := .component }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "lockstep.metadata" . | nindent 2 }}
spec:
  secretName: {{ include "lockstep.secret" . }}
  issuerRef: {{ toJson $manager.issuerRef }}
  commonName: {{ include "lockstep.name" $ }}-{{ $role }}
  dnsNames: {{ toJson .names }}
  uris: ["lockstep://{{ required "set tls.certManager.cluster, such as prod" $manager.cluster }}/{{ $role }}/{{ $role }}"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  duration: 2160h0m0s
  # 45 days, because `lockstep health` reports a certificate with 30 days left.
  renewBefore: 1080h0m0s
{{- end }}
{{- end }}
