apiVersion: v2
name: elanus
description: A Milvus-compatible vector database, as one standalone pod or as a cluster with one Deployment per role
type: application
version: 0.10.0
appVersion: "0.10.0"
kubeVersion: ">=1.25.0-0"
