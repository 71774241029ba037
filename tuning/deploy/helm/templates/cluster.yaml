{{- /* The objects that all groups share. */}}
{{- $nodes := dict "root" . "component" "node" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "lockstep.metadata" (dict "root" .) | nindent 2 }}
data:
  denied: {{ join "\n" .Values.tls.denyList | quote }}
  pods: {{ include "lockstep.pods" . | quote }}
  # Only for the rollback check. This policy is never applied.
  {{ include "lockstep.layoutKey" . }}: '[principals."cert:unused"]'
---
apiVersion: v1
kind: Service
metadata:
  {{- include "lockstep.metadata" $nodes | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other in order to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "lockstep.selector" $nodes | nindent 4 }}
  ports:
    - {name: client, port: 7400}
    - {name: peer, port: 7401}
    - {name: http, port: 7402}
---
# An endpoint that outlives every group. Any ready node leads a client to any cell.
apiVersion: v1
kind: Service
metadata:
  {{- include "lockstep.metadata" (dict "root" . "component" "node" "suffix" "client") | nindent 2 }}
spec:
  selector:
    {{- include "lockstep.selector" $nodes | nindent 4 }}
  ports:
    - {name: client, port: 7400}
