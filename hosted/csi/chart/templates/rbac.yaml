{{ include "outrider.account" (list . "controller") }}
rules:
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - {apiGroups: [""], resources: [events], verbs: [create]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
---
{{ include "outrider.account" (list . "unused") }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
{{- if .Values.server.replicas }}
---
{{ include "outrider.account" (list . "server") }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "outrider.metadata" (list . "server") | nindent 2 }}
rules:
  # RBAC cannot limit `create` to a name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "outrider.record" . }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "outrider.metadata" (list . "server") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-server}
subjects:
  - kind: ServiceAccount
    name: {{ .Release.Name }}-server
    namespace: {{ quote .Release.Namespace }}
{{- end }}
