{{- /* The objects that all groups share. */}}
{{- $nodes := dict "root" . "component" "node" -}}
# A node starts only if this has the key of its identity. Otherwise a new `initialGroup` could become a second cluster
# behind the same Services.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "lockstep.metadata" (dict "root" . "suffix" "identity" "keep" true) | nindent 2 }}
immutable: true
data:
  {{ include "lockstep.identityKey" . }}: {{ include "lockstep.identity" . | quote }}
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
