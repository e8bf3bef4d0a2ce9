{{- if not (include "elanus.isCluster" .) }}
{{- if lookup "apps/v1" "Deployment" .Release.Namespace (print .Release.Name "-proxy") }}
{{- fail "this release is a cluster, and without meta and store it would become an empty standalone server: pass its values again, or use --reset-then-reuse-values" }}
{{- end }}
{{- if ne .Values.wal "store://" }}
{{- fail "meta is needed, and store too: only a cluster keeps its WAL on a broker" }}
{{- end }}
{{- $selector := include "elanus.selector" (list . "standalone") }}
# A StatefulSet, because it never starts a pod before its predecessor has released the data directory.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- $selector | nindent 4 }}
spec:
  replicas: 1
  serviceName: {{ .Release.Name }}
  # With the default policy, a pod that never becomes ready would block the upgrade that repairs it.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    {{- include "elanus.serverPod" (list . "standalone" .Values.standalone.resources) | nindent 4 }}
{{- with .Values.standalone.persistence }}
{{- if not .existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $.Release.Name }}-data
  labels:
    {{- $selector | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .storageClass }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ .size }}
{{- end }}
{{- end }}
{{- end }}
