{{- define "elanus.labels" -}}
app.kubernetes.io/name: elanus
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels that select one component. Takes (list ROOT COMPONENT). */}}
{{- define "elanus.selector" -}}
{{ include "elanus.labels" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "elanus.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* "true" for a cluster, and empty for a standalone server. */}}
{{- define "elanus.isCluster" -}}
{{- if or .Values.meta .Values.store }}true{{ end }}
{{- end }}

{{/* The component that serves clients. */}}
{{- define "elanus.frontend" -}}
{{ include "elanus.isCluster" . | empty | ternary "standalone" "proxy" }}
{{- end }}

{{- define "elanus.scheme" -}}
{{ get .Values.settings "server.tls_certificate" | empty | ternary "http" "https" }}
{{- end }}

{{- define "elanus.controlsAccess" -}}
{{- if has (get .Values.settings "access.enabled" | toString | lower) (list "true" "1") }}true{{ end }}
{{- end }}

{{/* Where the release's jobs reach it. */}}
{{- define "elanus.uri" -}}
{{ .Values.jobs.uri | default (printf "%s://%s:%d" (include "elanus.scheme" .) .Release.Name (int .Values.service.port)) }}
{{- end }}

{{/* A number or string as text. Helm would print a large number with an exponent. */}}
{{- define "elanus.text" -}}
{{ kindIs "float64" . | ternary (toJson .) (toString .) }}
{{- end }}

{{/* A Kubernetes quantity in bytes. */}}
{{- define "elanus.bytes" -}}
{{- $text := include "elanus.text" . }}
{{- $unit := regexFind "[A-Za-z]*$" $text }}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- if not (hasKey $units $unit) }}{{ fail (printf "%s is not an amount of memory: write it like 512Mi or 4Gi" $text) }}{{ end }}
{{- mulf (trimSuffix $unit $text) (get $units $unit) | int64 }}
{{- end }}

{{/* A server's resources, with the memory limit that `memoryLimitFactor` implies. Takes (list ROOT RESOURCES). */}}
{{- define "elanus.resources" -}}
{{- $factor := (first .).Values.memoryLimitFactor }}
{{- $resources := index . 1 | default dict | deepCopy }}
{{- $request := ($resources.requests).memory }}
{{- if and $factor $request (not ($resources.limits).memory) }}
{{- $mebibytes := divf (mulf (include "elanus.bytes" $request) $factor) 1048576 | ceil | int64 | max 512 }}
{{- $_ := set $resources "limits" (set ($resources.limits | default dict) "memory" (printf "%dMi" $mebibytes)) }}
{{- end }}
{{- toYaml $resources }}
{{- end }}

{{/* An autoscaler's target for a metric of the whole cluster, divided by the pods. Takes (list ROOT METRIC TARGET). */}}
{{- define "elanus.perPodMetric" -}}
- type: External
  external:
    metric:
      name: {{ index . 1 }}
      selector:
        matchLabels: {app_kubernetes_io_instance: {{ (first .).Release.Name | quote }}}
    target: {type: AverageValue, averageValue: {{ index . 2 | int64 | quote }}}
{{- end }}
