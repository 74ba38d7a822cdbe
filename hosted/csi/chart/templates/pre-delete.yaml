{{- $self := list . "unused" }}
# Fails, and so stops an uninstall, while the driver has PersistentVolumes or VolumeSnapshotContents.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "outrider.metadata" $self | nindent 2 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 120
  template:
    metadata:
      labels: {{- include "outrider.labels" $self | nindent 8 }}
    spec:
      {{- include "outrider.pod" . | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-unused
      restartPolicy: Never
      tolerations: {{ toJson .Values.controller.tolerations }}
      containers:
        - {{ include "outrider.container" $self | indent 10 | trim }}
          args:
            - --driver={{ include "outrider.driver" . }}
          securityContext:
            runAsUser: 65534
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
