{{ include "outrider.account" (list . "controller") }}
rules:
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
  {{- if .Values.snapshots.enabled }}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [patch]
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get]}
  {{- end }}
---
{{ include "outrider.role" (list . "controller") }}
rules:
  - {apiGroups: [apps], resources: [daemonsets, statefulsets], verbs: [get]}
  - {apiGroups: [apps], resources: [controllerrevisions], verbs: [list]}
  # RBAC cannot limit this to the release's pods.
  - {apiGroups: [""], resources: [pods], verbs: [list, patch, delete]}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "outrider.record" . }}]
    verbs: [get]
---
{{ include "outrider.account" (list . "unused") }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
  {{- if .Values.snapshots.enabled }}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [list]}
  {{- end }}
{{- if .Values.server.replicas }}
---
{{ include "outrider.account" (list . "server") }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
  # To find out whether the pod's node is shutting down, and another can take the pod.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
---
{{ include "outrider.role" (list . "server") }}
rules:
  # RBAC cannot limit `create` to a name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "outrider.record" . }}]
    verbs: [get, patch]
  # To find out why the pod is being stopped, and to report why its server does not start.
  - {apiGroups: [""], resources: [pods, namespaces], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
{{- end }}
