{{- define "elanus.backupPod" }}
{{- $selector := include "elanus.selector" (list $ "backup") }}
{{- with .Values.backup }}
metadata:
  labels:
    {{- merge (fromYaml $selector) $.Values.podLabels | toYaml | nindent 4 }}
spec:
  {{- include "elanus.podBasics" $ | nindent 2 }}
  restartPolicy: {{ if .every }}Always{{ else }}Never{{ end }}
  containers:
    - name: backup
      args:
        - backup
        - {{ .location | default "/backups/elanus" | quote }}
        - --from={{ .from | default (include "elanus.uri" $) }}
        {{- if .every }}
        - --every={{ .every }}
        - --keep-for={{ .keepFor }}
        {{- else }}
        - --keep={{ .keep }}
        {{- end }}
      env:
        {{- include "elanus.jobEnv" $ | nindent 8 }}
      resources:
        {{- toYaml $.Values.jobs.resources | nindent 8 }}
      {{- include "elanus.containerBasics" $ | nindent 6 }}
        {{- if .existingClaim }}
        - {name: backups, mountPath: /backups}
        {{- end }}
  volumes:
    {{- include "elanus.volumes" $ | nindent 4 }}
    {{- with .existingClaim }}
    - name: backups
      persistentVolumeClaim:
        claimName: {{ . | quote }}
    {{- end }}
{{- end }}
{{- end }}

{{- with .Values.backup }}
{{- if .enabled }}
{{- if eq (empty .location) (empty .existingClaim) }}
{{- fail "set either backup.location (s3://BUCKET/PREFIX) or backup.existingClaim" }}
{{- end }}
{{- $selector := include "elanus.selector" (list $ "backup") }}
{{- if .every }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-backup
  labels:
    {{- $selector | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    {{- include "elanus.backupPod" $ | trim | nindent 4 }}
{{- else }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-backup
  labels:
    {{- $selector | nindent 4 }}
spec:
  schedule: {{ .schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A further attempt reuses the files that were already copied.
      backoffLimit: 3
      template:
        {{- include "elanus.backupPod" $ | trim | nindent 8 }}
{{- end }}
{{- end }}
{{- end }}
