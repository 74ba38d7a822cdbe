{{- /* The rules that need a remedy in their message. values.schema.json has the others. */}}
{{- if not (regexMatch "^[a-z0-9-]{1,40}$" .Release.Name) }}
{{- fail "the release's name is part of other names: use at most 40 letters, digits and hyphens" }}
{{- end }}
{{- with .Values }}
{{- if not .device }}
{{- fail "device is required: --set device=/dev/disk/by-id/NAME" }}
{{- end }}
{{- if and .format .uuid }}
{{- fail "set format for a blank disk or uuid for an existing volume, not both" }}
{{- end }}
{{- if and .format (not (regexMatch "^/dev/disk/by-id/[^/]+$" .device)) }}
{{- fail "format needs a device below /dev/disk/by-id: other names differ between nodes" }}
{{- end }}
{{- if not (or .server.replicas .uuid) }}
{{- fail "servers outside the cluster need uuid: `outrider probe DEVICE` prints it" }}
{{- end }}
{{- $bytesPerInode := get (.storageClass.parameters | default dict) "bytesPerInode" }}
{{- if and $.Release.IsInstall $bytesPerInode (lt (float64 $bytesPerInode) 512.0) }}
{{- fail "storageClass.parameters.bytesPerInode must be at least 512" }}
{{- end }}
{{- if and .reservations (not .server.replicas) }}
{{- fail "reservations needs servers in the cluster: run `outrider reserve on` instead" }}
{{- end }}
{{- if and (or .metrics.podMonitor .metrics.prometheusRule) (not .metrics.enabled) }}
{{- fail "metrics.podMonitor and metrics.prometheusRule need metrics.enabled" }}
{{- end }}
{{- if .snapshots.class }}
{{- if not .snapshots.enabled }}
{{- fail "snapshots.class needs snapshots.enabled" }}
{{- end }}
{{- $api := "snapshot.storage.k8s.io/v1" }}
{{- if not ($.Capabilities.APIVersions.Has $api) }}
{{- $remedy := "install the CRDs and the snapshot controller of kubernetes-csi/external-snapshotter" }}
{{- $offline := print "`helm template` needs --api-versions " $api }}
{{- fail (printf "snapshots.class needs the API %s: %s first. %s" $api $remedy $offline) }}
{{- end }}
{{- end }}
{{- end }}
