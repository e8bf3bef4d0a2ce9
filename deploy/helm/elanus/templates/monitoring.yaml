{{- $labels := include "elanus.labels" . | fromYaml }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
{{- $selector := include "elanus.selector" (list $ "metrics") }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-metrics
  labels:
    {{- $selector | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- toYaml $labels | nindent 4 }}
  ports:
    - {name: metrics, port: 9091, targetPort: metrics}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $.Release.Name }}
  labels:
    {{- merge (dict) $labels (.labels | default dict) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  jobLabel: app.kubernetes.io/instance
  podTargetLabels: [app.kubernetes.io/instance, app.kubernetes.io/component]
  endpoints:
    - {port: metrics, path: /metrics, interval: {{ .interval }}}
{{- end }}
{{- end }}
{{- with .Values.monitoring.alerts }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $.Release.Name }}
  labels:
    {{- merge (dict) $labels (.labels | default dict) | toYaml | nindent 4 }}
spec:
  {{- $.Files.Get "files/alerts.yaml" | required "the chart lacks files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-dashboard
  labels:
    {{- merge (dict) $labels (.labels | default dict) | toYaml | nindent 4 }}
data:
  elanus.json: {{ $.Files.Get "files/dashboard.json" | required "the chart lacks files/dashboard.json" | toJson }}
{{- end }}
{{- end }}
