{{- if .Values.server.replicas }}
{{- $self := list . "server" }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "outrider.metadata" $self | nindent 2 }}
spec:
  replicas: {{ .Values.server.replicas }}
  podManagementPolicy: Parallel
  # No such Service exists: mounts find the servers on the disk.
  serviceName: {{ .Release.Name }}-server
  selector:
    matchLabels: {{- include "outrider.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "outrider.labels" $self | nindent 8 }}
    spec:
      {{- include "outrider.pod" . | nindent 6 }}
      hostPID: true
      hostNetwork: true
      serviceAccountName: {{ .Release.Name }}-server
      priorityClassName: system-node-critical
      tolerations:
        # After a crash, only the same node can take the slot without an operator.
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute}
        {{- range .Values.server.tolerations }}
        - {{ toJson . }}
        {{- end }}
      # The last server stays for the mounts, which wait a day for their pods.
      terminationGracePeriodSeconds: 86700
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "outrider.labels" $self | nindent 18 }}
      containers:
        - {{ include "outrider.container" $self | indent 10 | trim }}
          securityContext: {privileged: true}
          resources:
            requests: {{ toJson .Values.server.requests }}
          {{- if .Values.metrics.enabled }}
          ports:
            - {name: metrics, containerPort: {{ .Values.metrics.serverPort }}}
          {{- end }}
          args:
            - {{ print "--device=" .Values.device | quote }}
            - --slot=$(OUTRIDER_SLOT)
            - --ip=$(NODE_IP)
            # Two slots cannot have one address, so with one port servers could not swap nodes.
            - --port={{ div .Values.server.port 10 }}$(OUTRIDER_SLOT)
            - --driver={{ include "outrider.driver" . }}
            - --record={{ include "outrider.record" . }}
            - --fenced-dir=/etc/outrider/fenced
            {{- if .Values.format }}
            - --format
            - --mkfs-option=--clients={{ .Values.clients }}
            {{- range .Values.mkfsOptions }}
            - {{ print "--mkfs-option=" . | quote }}
            {{- end }}
            {{- end }}
            {{- with .Values.uuid }}
            - --uuid={{ . }}
            {{- end }}
            {{- if .Values.reservations }}
            - --reservations
            {{- end }}
            - --
            {{- if .Values.metrics.enabled }}
            - --metrics={{ include "outrider.anyAddress" . }}:{{ .Values.metrics.serverPort }}
            {{- end }}
            {{- range .Values.server.options }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: OUTRIDER_SLOT
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: OUTRIDER_POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NODE_IP
              valueFrom:
                fieldRef: {fieldPath: status.hostIP}
          readinessProbe:
            exec:
              command: [/usr/bin/outrider-csi, server-ready, --device, {{ quote .Values.device }}]
            periodSeconds: 5
            timeoutSeconds: 10
          volumeMounts:
            {{- include "outrider.hostMounts" . | nindent 12 }}
            - {name: fenced, mountPath: /etc/outrider/fenced, readOnly: true}
      volumes:
        {{- include "outrider.hostVolumes" . | nindent 8 }}
        - name: fenced
          configMap: {name: {{ .Release.Name }}-fenced}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "outrider.metadata" (list . "fenced") | nindent 2 }}
data: {{ toJson .Values.fenced }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "outrider.metadata" $self | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "outrider.labels" $self | nindent 6 }}
{{- end }}
