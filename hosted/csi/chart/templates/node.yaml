{{- $registry := print .Values.kubeletDir "/plugins_registry" }}
{{- $pods := print .Values.kubeletDir "/pods" }}
{{- $self := list . "node" }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "outrider.metadata" $self | nindent 2 }}
spec:
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {{- include "outrider.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "outrider.labels" $self | nindent 8 }}
    spec:
      {{- include "outrider.pod" . | nindent 6 }}
      hostPID: true
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      containers:
        - {{ include "outrider.container" $self | indent 10 | trim }}
          securityContext: {privileged: true}
          resources:
            requests: {{ toJson .Values.node.requests }}
          {{- if .Values.metrics.enabled }}
          ports:
            - {name: metrics, containerPort: {{ .Values.metrics.driverPort }}}
          {{- end }}
          args:
            - --driver={{ include "outrider.driver" . }}
            - --node=$(NODE_NAME)
            # To register, kubelet sends the percent-encoded path as the HTTP/2 authority. The
            # driver's library accepts that encoding only before an @.
            - --socket={{ include "outrider.socket" . }}
            {{- if .Values.metrics.enabled }}
            - --metrics={{ include "outrider.anyAddress" . }}:{{ .Values.metrics.driverPort }}
            {{- end }}
          env:
            {{- include "outrider.env" . | nindent 12 }}
            {{- if .Values.node.recursiveFsGroup }}
            - {name: OUTRIDER_RECURSIVE_FS_GROUP, value: "true"}
            {{- end }}
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          # A mount that refuses the new program stops the rollout at its node.
          readinessProbe:
            exec:
              command: [/usr/bin/outrider-csi, node-ready]
            periodSeconds: 5
            timeoutSeconds: 10
          volumeMounts:
            - name: state
              mountPath: {{ include "outrider.state" . }}
              mountPropagation: HostToContainer
            - {name: registry, mountPath: {{ quote $registry }}}
            - {name: pods, mountPath: {{ quote $pods }}, mountPropagation: Bidirectional}
            # For the metrics of the read-only mount.
            - {name: dev, mountPath: /dev}
      volumes:
        - name: dev
          hostPath: {path: /dev, type: Directory}
        {{- include "outrider.stateVolume" . | nindent 8 }}
        - name: registry
          hostPath: {path: {{ quote $registry }}, type: Directory}
        - name: pods
          hostPath: {path: {{ quote $pods }}, type: Directory}
