apiVersion: v2
name: lockstep
description: A distributed lock and leader-election service
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.28.0-0"
