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
  # Locks on the volume order two controllers, so a new one need not wait for a pod on a lost node.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "outrider.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "outrider.labels" $self | nindent 8 }}
      annotations: {kubectl.kubernetes.io/default-container: controller}
    spec:
      {{- include "outrider.pod" . | nindent 6 }}
      hostPID: true
      serviceAccountName: {{ .Release.Name }}-controller
      priorityClassName: system-cluster-critical
      tolerations:
        {{- range .Values.controller.tolerations }}
        - {{ toJson . }}
        {{- end }}
        {{- range list "unreachable" "not-ready" }}
        - key: node.kubernetes.io/{{ . }}
          operator: Exists
          effect: NoExecute
          tolerationSeconds: 10
        {{- end }}
      {{- $record := lookup "v1" "ConfigMap" .Release.Namespace (include "outrider.record" .) }}
      {{- if not (or .Values.uuid (dig "data" "uuid" "" $record)) }}
      initContainers:
        - {{ include "outrider.container" (list . "await-volume") | indent 10 | trim }}
          resources:
            requests: {{ toJson .Values.controller.requests }}
          args:
            - --release={{ .Release.Name }}
            - --record={{ include "outrider.record" . }}
      {{- end }}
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
            - --metrics={{ include "outrider.anyAddress" . }}:{{ .Values.metrics.driverPort }}
            {{- end }}
          env:
            {{- include "outrider.env" . | nindent 12 }}
            - {name: OUTRIDER_DRIVER, value: {{ include "outrider.driver" . }}}
            - {name: OUTRIDER_RELEASE, value: {{ quote .Release.Name }}}
            - name: OUTRIDER_TRASH_MIN_FREE_PERCENT
              value: {{ quote .Values.controller.trashMinFreePercent }}
            {{- range $task := list "autoSnapshots" "scrub" }}
            {{- $values := get $.Values $task }}
            {{- if $values.enabled }}
            - name: OUTRIDER_{{ snakecase $task | upper }}
              value: {{ $values.options | default list | toJson | quote }}
            {{- end }}
            {{- end }}
            {{- if .Values.snapshots.enabled }}
            - {name: OUTRIDER_VOLUME_SNAPSHOTS, value: "true"}
            - name: OUTRIDER_SNAPSHOTS_PER_CLAIM
              value: {{ .Values.snapshots.perClaim | int | quote }}
            - name: OUTRIDER_SNAPSHOT_DEADLINE
              value: {{ .Values.snapshots.deadline | quote }}
            {{- end }}
            {{- with $labels }}
            - {name: OUTRIDER_NODE_LABELS, value: {{ join "," . | quote }}}
            {{- end }}
          volumeMounts:
            - name: state
              mountPath: {{ include "outrider.state" . }}
              mountPropagation: HostToContainer
            # Commands find the leader on the disk, and the scrub reads it.
            - {name: dev, mountPath: /dev}
      volumes:
        - name: dev
          hostPath: {path: /dev, type: Directory}
        {{- include "outrider.stateVolume" . | nindent 8 }}
