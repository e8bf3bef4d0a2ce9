{{- with .Values.backup }}
{{- if .enabled }}
{{- if eq (empty .location) (empty .existingClaim) }}
{{- fail "set either backup.location (s3://BUCKET/PREFIX) or backup.existingClaim" }}
{{- end }}
{{- $selector := include "elanus.selector" (list $ "backup") }}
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
        metadata:
          labels:
            {{- merge (fromYaml $selector) $.Values.podLabels | toYaml | nindent 12 }}
        spec:
          {{- include "elanus.podBasics" $ | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              args:
                - backup
                - {{ .location | default "/backups/elanus" | quote }}
                - --from={{ include "elanus.uri" $ }}
                - --keep={{ .keep }}
              env:
                {{- include "elanus.jobEnv" $ | nindent 16 }}
              resources:
                {{- toYaml $.Values.jobs.resources | nindent 16 }}
              {{- include "elanus.containerBasics" $ | nindent 14 }}
                {{- if .existingClaim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
          volumes:
            {{- include "elanus.volumes" $ | nindent 12 }}
            {{- with .existingClaim }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ . | quote }}
            {{- end }}
{{- end }}
{{- end }}
