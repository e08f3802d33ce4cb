apiVersion: v2
name: balsa
description: A replicated key-value store with etcd's API
home: https://github.com/balsa-kv/balsa
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
