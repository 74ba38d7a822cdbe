{{- define "outrider.driver" -}}
{{ .Release.Name }}.csi.outrider
{{- end }}

{{- define "outrider.class" -}}
{{ .Values.storageClass.name | default .Release.Name }}
{{- end }}

{{/* The directory with the mount and its program, at the same path on the node and in pods. */}}
{{- define "outrider.state" -}}
{{ .Values.stateDir }}/{{ .Release.Name }}
{{- end }}

{{- define "outrider.anyAddress" -}}
{{ if .Values.metrics.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}
{{- end }}

{{/* The node plugin's socket, whose path can have 107 bytes. */}}
{{- define "outrider.socket" -}}
{{- $form := "%s/plugins_registry/%s@csi.sock" }}
{{- $path := printf $form .Values.kubeletDir (include "outrider.driver" .) }}
{{- if gt (len $path) 107 }}
{{- $path = printf $form .Values.kubeletDir (include "outrider.driver" . | sha256sum | trunc 12) }}
{{- end }}
{{- if gt (len $path) 107 }}
{{- fail "kubeletDir is too long for the path of a socket: use at most 68 characters" }}
{{- end }}
{{- $path }}
{{- end }}

{{/* The ConfigMap in which server 0 records the format. It survives an uninstall. */}}
{{- define "outrider.record" -}}
{{ .Release.Name }}-volume
{{- end }}

{{/* This and the next two take a list of the root context and a component. */}}
{{- define "outrider.labels" -}}
app.kubernetes.io/name: outrider
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "outrider.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "outrider.labels" . | nindent 2 }}
{{- end }}

{{- define "outrider.container" -}}
{{- $root := first . -}}
name: {{ last . }}
image: {{ $root.Values.image | default (print "localhost/outrider:" $root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $root.Values.imagePullPolicy }}
command: [/usr/bin/outrider-csi, {{ last . }}]
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "outrider.pod" -}}
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .Values.nodeSelector | toJson }}
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Kubelet starts no container with this environment before the format has finished. */}}
{{- define "outrider.env" -}}
- {name: OUTRIDER_STATE, value: {{ include "outrider.state" . }}}
- name: OUTRIDER_UUID
{{- if .Values.uuid }}
  value: {{ quote .Values.uuid }}
{{- else }}
  valueFrom:
    configMapKeyRef: {name: {{ include "outrider.record" . }}, key: uuid}
{{- end }}
{{- end }}

{{- define "outrider.stateVolume" -}}
- name: state
  hostPath: {path: {{ include "outrider.state" . }}, type: DirectoryOrCreate}
{{- end }}

{{/* What servers and mounts need of the node: the disk, the slot locks, and its identity. */}}
{{- define "outrider.hostVolumes" -}}
- name: dev
  hostPath: {path: /dev, type: Directory}
- name: run
  hostPath: {path: /run/outrider, type: DirectoryOrCreate}
- name: machine-id
  hostPath: {path: /etc/machine-id, type: File}
{{- end }}

{{- define "outrider.hostMounts" -}}
- {name: dev, mountPath: /dev}
- {name: run, mountPath: /run/outrider}
- {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
{{- end }}

{{/* The service account of a component, and its ClusterRole, whose rules must follow. */}}
{{- define "outrider.account" -}}
{{- $release := (first .).Release }}
{{- $name := print $release.Name "-" (last .) -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "outrider.metadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "outrider.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "outrider.labels" . | nindent 4 }}
{{- end }}

{{/* The Role of a component's service account, whose rules must follow. */}}
{{- define "outrider.role" -}}
{{- $release := (first .).Release }}
{{- $name := print $release.Name "-" (last .) -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "outrider.metadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "outrider.metadata" . | nindent 2 }}
{{- end }}
