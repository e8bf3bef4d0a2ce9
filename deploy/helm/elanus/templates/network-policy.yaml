{{- if include "elanus.hasNetworkPolicy" . }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "elanus.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "elanus.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- if include "elanus.isCluster" . }}
    # Any port, since further processes of a proxy take the ports after 19531.
    - from:
        - podSelector:
            matchLabels:
              {{- include "elanus.labels" . | nindent 14 }}
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: {{ keys .Values.roles | sortAlpha | toJson }}}
    {{- end }}
    - ports: [{port: 19530}]
      {{- with .Values.networkPolicy.clientsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
        # The backup job and `helm test`.
        - podSelector:
            matchLabels:
              {{- include "elanus.labels" $ | nindent 14 }}
      {{- end }}
    - ports: [{port: 9091}]
      {{- with .Values.networkPolicy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
