{{- $manager := .Values.tls.certManager }}
{{- if $manager.issuerRef }}
{{- $hosts := dict "node" (list (printf "*.%s" (include "lockstep.domain" .)) (include "lockstep.clientHost" .) "localhost") }}
{{- if .Values.proxy.replicas }}
  {{- $_ := set $hosts "proxy" (concat (include "lockstep.proxyHosts" . | splitList ",") $manager.proxyHosts) }}
{{- end }}
{{- range $role, $names := $hosts }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "lockstep.metadata" (dict "root" $ "component" $role "suffix" $role) | nindent 2 }}
spec:
  secretName: {{ include "lockstep.secret" (dict "root" $ "role" $role) }}
  issuerRef: {{ toJson $manager.issuerRef }}
  commonName: {{ include "lockstep.name" $ }}-{{ $role }}
  dnsNames: {{ toJson $names }}
  uris: ["lockstep://{{ required "set tls.certManager.cluster, such as prod" $manager.cluster }}/{{ $role }}/{{ $role }}"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  duration: 2160h0m0s
  # 45 days, because `lockstep health` reports a certificate with 30 days left.
  renewBefore: 1080h0m0s
{{- end }}
{{- end }}
