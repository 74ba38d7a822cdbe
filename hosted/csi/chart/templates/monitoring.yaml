{{- define "outrider.monitoring" -}}
apiVersion: monitoring.coreos.com/v1
metadata:
  {{- include "outrider.metadata" (list . "metrics") | nindent 2 }}
  {{- with .Values.metrics.labels }}
  {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- if .Values.metrics.podMonitor }}
---
kind: PodMonitor
{{ include "outrider.monitoring" . }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: outrider
      app.kubernetes.io/instance: {{ quote .Release.Name }}
  podMetricsEndpoints:
    - port: metrics
{{- end }}
{{- if .Values.metrics.prometheusRule }}
---
kind: PrometheusRule
{{ include "outrider.monitoring" . }}
spec: {{- .Files.Get "alerts.yaml" | nindent 2 }}
{{- end }}
