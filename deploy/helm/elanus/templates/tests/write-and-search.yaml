apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  labels:
    {{- merge (include "elanus.selector" (list . "test") | fromYaml) .Values.podLabels | toYaml | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "elanus.podBasics" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: test
      command:
        - python
        - -c
        - {{ .Files.Get "files/write_and_search.py" | toJson }}
        - {{ include "elanus.uri" . | quote }}
      env:
        {{- include "elanus.jobEnv" . | nindent 8 }}
      resources:
        {{- toYaml .Values.jobs.resources | nindent 8 }}
      {{- include "elanus.containerBasics" . | nindent 6 }}
  volumes:
    {{- include "elanus.volumes" . | nindent 4 }}
