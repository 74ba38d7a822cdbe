apiVersion: v2
name: outrider
description: ReadWriteMany claims on one shared disk
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
