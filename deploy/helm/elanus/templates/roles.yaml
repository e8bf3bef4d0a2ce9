{{- if include "elanus.isCluster" . }}
{{- range $role, $spec := .Values.roles }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- $selector := include "elanus.selector" (list $ $role) }}
{{- $scales := ($spec.autoscaling).enabled }}
{{- $stopSeconds := has $role (list "streaming" "query") | ternary (int $.Values.handoverSeconds) 0 | add $.Values.terminationGraceSeconds }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- $selector | nindent 4 }}
spec:
  {{- if not $scales }}
  replicas: {{ $spec.replicas }}
  {{- end }}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  minReadySeconds: {{ int $.Values.minReadySeconds }}
  progressDeadlineSeconds: {{ add 600 $stopSeconds $.Values.minReadySeconds }}
  # A pod terminates only once its replacement is ready, so there is always one to hand over to. A new streaming or
  # query pod is not ready until the previous handover has ended.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  template:
    {{- include "elanus.serverPod" (list $ $role $spec.resources) | nindent 4 }}
{{- if $scales }}
{{- if gt (int $spec.autoscaling.minReplicas) (int $spec.autoscaling.maxReplicas) }}
{{- fail (printf "roles.%s.autoscaling.minReplicas must not exceed maxReplicas" $role) }}
{{- end }}
{{- if not (or $spec.autoscaling.cpuPercent $spec.autoscaling.loadedPercent $spec.autoscaling.jobsPerPod) }}
{{- fail (printf "roles.%s.autoscaling needs a target above 0" $role) }}
{{- end }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels:
    {{- $selector | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ $spec.autoscaling.minReplicas }}
  maxReplicas: {{ $spec.autoscaling.maxReplicas }}
  metrics:
    {{- with $spec.autoscaling.cpuPercent }}
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ . }}}
    {{- end }}
    {{- with $spec.autoscaling.loadedPercent }}
    {{- $request := required (printf "roles.%s.autoscaling.loadedPercent needs a memory request" $role) (($spec.resources).requests).memory }}
    {{- include "elanus.perPodMetric" (list $ "elanus_loaded_bytes" (div (mul (include "elanus.bytes" $request) .) 100)) | nindent 4 }}
    {{- end }}
    {{- with $spec.autoscaling.jobsPerPod }}
    {{- include "elanus.perPodMetric" (list $ "elanus_jobs" .) | nindent 4 }}
    {{- end }}
  # One pod at a time, so that each has handed over its work before the next terminates. 1800 is the API's limit.
  behavior:
    scaleDown:
      policies:
        - {type: Pods, value: 1, periodSeconds: {{ min 1800 (add $stopSeconds $.Values.terminationGraceSeconds) }}}
{{- end }}
{{- if and $.Values.disruptionBudgets (or $scales (gt (int $spec.replicas) 1)) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "elanus.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
