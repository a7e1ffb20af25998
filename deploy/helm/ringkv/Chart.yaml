apiVersion: v2
name: ringkv
description: A distributed, strongly consistent key-value store
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.30.0-0"
