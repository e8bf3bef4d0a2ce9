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

{{/* The value of a variable of `env`, "unknown" if it comes from a secret, or empty. Takes (list ROOT NAME). */}}
{{- define "elanus.variable" -}}
{{- $name := last . }}
{{- $value := "" }}
{{- range (first .).Values.env }}
{{- if eq .name $name }}{{ $value = hasKey . "valueFrom" | ternary "unknown" (get . "value") }}{{ end }}
{{- end }}
{{- $value }}
{{- end }}

{{/* A setting in lower case, from `settings` or else from `env`, or empty. Takes (list ROOT NAME). */}}
{{- define "elanus.setting" -}}
{{- $variable := include "elanus.variable" (list (first .) (last . | replace "." "_" | upper | print "ELANUS_")) }}
{{- get (first .).Values.settings (last .) | toString | default $variable | lower }}
{{- end }}

{{/* "true" unless the values turn access control off. */}}
{{- define "elanus.controlsAccess" -}}
{{- if not (has (include "elanus.setting" (list . "access.enabled")) (list "false" "0")) }}true{{ end }}
{{- end }}

{{/* The name of the secret with root's generated password, or empty if the release needs none. */}}
{{- define "elanus.rootSecret" -}}
{{- $isNamed := or (include "elanus.variable" (list . "ELANUS_ROOT_PASSWORD")) (include "elanus.setting" (list . "access.root_password_file")) }}
{{- if and (include "elanus.controlsAccess" .) (not $isNamed) }}{{ .Release.Name }}-root-password{{ end }}
{{- end }}

{{/*
"true" if the release has its NetworkPolicy. An upgrade adds none unasked: policies add up, so this one would open the
client port to the pods that the operator's own policies keep out.
*/}}
{{- define "elanus.hasNetworkPolicy" -}}
{{- if kindIs "bool" .Values.networkPolicy.enabled }}
{{- if .Values.networkPolicy.enabled }}true{{ end }}
{{- else if not (and .Release.IsUpgrade (lookup "v1" "Service" .Release.Namespace .Release.Name)) }}true
{{- else if lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace .Release.Name }}true
{{- end }}
{{- end }}

{{/* "true" for a cluster with access control whose values do not protect the port between its processes. */}}
{{- define "elanus.needsPrivateNetwork" -}}
{{- $hasCertificate := include "elanus.setting" (list . "cluster.tls_certificate") }}
{{- $isPrivate := has (include "elanus.setting" (list . "cluster.network_is_private")) (list "true" "1" "unknown") }}
{{- if and (include "elanus.isCluster" .) (include "elanus.controlsAccess" .) (not $hasCertificate) (not $isPrivate) }}true{{ end }}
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
