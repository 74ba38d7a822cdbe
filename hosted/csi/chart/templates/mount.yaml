{{- $options := .Values.mount.options }}
{{- if .Values.mount.idmap }}
{{- $options = append $options "idmap" }}
{{- end }}
{{- with .Values.mount.seLinuxContext }}
{{- $options = append $options (printf "context=%q" .) }}
{{- end }}
{{- if .Values.metrics.enabled }}
{{- $address := print (include "outrider.anyAddress" .) ":" .Values.metrics.mountPort }}
{{- $options = append $options (print "metrics=" $address) }}
{{- end }}
{{- $self := list . "mount" }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "outrider.metadata" $self | nindent 2 }}
spec:
  # A new mount cannot serve running pods. The node plugin upgrades the program in place, and the
  # controller labels the pod as updated.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- include "outrider.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "outrider.labels" $self | nindent 8 }}
    spec:
      {{- include "outrider.pod" . | nindent 6 }}
      hostPID: true
      hostNetwork: true
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      # A deleted pod stays until no claim is published on its node.
      terminationGracePeriodSeconds: 86400
      containers:
        - {{ include "outrider.container" $self | indent 10 | trim }}
          securityContext: {privileged: true}
          resources:
            requests: {{ toJson .Values.mount.requests }}
          {{- if .Values.metrics.enabled }}
          ports:
            - {name: metrics, containerPort: {{ .Values.metrics.mountPort }}}
          {{- end }}
          args:
            - {{ print "--device=" .Values.device | quote }}
            {{- with $options }}
            - {{ print "--options=" (join "," .) | quote }}
            {{- end }}
          env:
            {{- include "outrider.env" . | nindent 12 }}
            {{- if .Values.server.replicas }}
            - {name: OUTRIDER_RELEASE_SLOTS, value: "true"}
            {{- end }}
          # No liveness probe: a restart of this container breaks the claims of its node.
          readinessProbe:
            exec:
              command: [/usr/bin/outrider-csi, mount-ready]
            periodSeconds: 5
            timeoutSeconds: 10
          volumeMounts:
            {{- include "outrider.hostMounts" . | nindent 12 }}
            - name: state
              mountPath: {{ include "outrider.state" . }}
              mountPropagation: Bidirectional
      volumes:
        {{- include "outrider.hostVolumes" . | nindent 8 }}
        {{- include "outrider.stateVolume" . | nindent 8 }}
