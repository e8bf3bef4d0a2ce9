apiVersion: v2
name: elanus
description: A Milvus-compatible vector database, with one Deployment per role
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.25.0-0"
