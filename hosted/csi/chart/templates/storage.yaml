apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ include "outrider.driver" . }}
  labels: {{- include "outrider.labels" (list . "driver") | nindent 4 }}
spec:
  attachRequired: false
  fsGroupPolicy: File
  # A repeated publish repairs a dead target. But kubelet would also repeat its walk for fsGroup.
  requiresRepublish: {{ not .Values.node.recursiveFsGroup }}
  seLinuxMount: false
  volumeLifecycleModes: [Persistent]
{{- if .Values.storageClass.create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ include "outrider.class" . | quote }}
  labels: {{- include "outrider.labels" (list . "driver") | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .Values.storageClass.default }}
provisioner: {{ include "outrider.driver" . }}
allowVolumeExpansion: true
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
{{- with .Values.storageClass.parameters }}
parameters: {{ toJson . }}
{{- end }}
{{- with .Values.storageClass.mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- end }}
{{- if .Values.snapshots.class }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ include "outrider.class" . | quote }}
  labels:
    {{- include "outrider.labels" (list . "driver") | nindent 4 }}
    velero.io/csi-volumesnapshot-class: "true"
driver: {{ include "outrider.driver" . }}
deletionPolicy: Delete
{{- end }}
