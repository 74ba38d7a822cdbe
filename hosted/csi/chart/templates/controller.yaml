{{- $labels := list }}
{{- range $key, $value := .Values.nodeSelector }}
{{- $labels = append $labels (print $key "=" $value) }}
{{- end }}
{{- $self := list . "controller" }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "outrider.metadata" $self | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "outrider.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "outrider.labels" $self | nindent 8 }}
    spec:
      {{- include "outrider.pod" . | nindent 6 }}
      hostPID: true
      serviceAccountName: {{ .Release.Name }}-controller
      priorityClassName: system-cluster-critical
      tolerations: {{ toJson .Values.controller.tolerations }}
      containers:
        - {{ include "outrider.container" $self | indent 10 | trim }}
          securityContext: {privileged: true}
          resources:
            requests: {{ toJson .Values.controller.requests }}
          {{- if .Values.metrics.enabled }}
          ports:
            - {name: metrics, containerPort: {{ .Values.metrics.driverPort }}}
          {{- end }}
          args:
            - --driver=$(OUTRIDER_DRIVER)
            - --trash-time={{ .Values.controller.trashTime }}
            {{- if .Values.metrics.enabled }}
            - --metrics=0.0.0.0:{{ .Values.metrics.driverPort }}
            {{- end }}
          env:
            {{- include "outrider.env" . | nindent 12 }}
            - {name: OUTRIDER_DRIVER, value: {{ include "outrider.driver" . }}}
            {{- with $labels }}
            - {name: OUTRIDER_NODE_LABELS, value: {{ join "," . | quote }}}
            {{- end }}
          volumeMounts:
            - name: state
              mountPath: {{ include "outrider.state" . }}
              mountPropagation: HostToContainer
      volumes: {{- include "outrider.stateVolume" . | nindent 8 }}
