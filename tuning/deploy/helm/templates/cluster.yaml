{{- /* The objects that all groups share. */}}
{{- $nodes := dict "root" . "component" "node" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "lockstep.metadata" (dict "root" . "keep" true) | nindent 2 }}
data:
  denied: {{ join "\n" .Values.tls.denyList | quote }}
---
# Lets a proxy tell a cluster that waits for `init` from one that it cannot reach.
apiVersion: v1
kind: Service
metadata:
  {{- include "lockstep.metadata" (dict "root" . "component" "node" "suffix" "nodes") | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    {{- include "lockstep.selector" $nodes | nindent 4 }}
  ports:
    - {name: client, port: 7400}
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
