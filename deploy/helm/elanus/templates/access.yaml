apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "elanus.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "elanus.selector" (list . (include "elanus.frontend" .)) | nindent 4 }}
  ports:
    - name: milvus
      port: {{ .Values.service.port }}
      targetPort: milvus
      appProtocol: {{ eq (include "elanus.scheme" .) "https" | ternary "https" "kubernetes.io/h2c" }}
      {{- with .Values.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
{{- if .Values.ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "elanus.labels" . | nindent 4 }}
  {{- with .Values.ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  ingressClassName: {{ .Values.ingress.className }}
  tls:
    - hosts: [{{ .Values.ingress.host | quote }}]
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  rules:
    - host: {{ required "ingress.host is needed" .Values.ingress.host | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ .Release.Name }}
                port:
                  name: milvus
---
# The REST API and the console, over HTTP/1.1. It uses the service's address instead of the pods', because ingress-nginx
# pools connections by address and gRPC connections cannot carry REST.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}-rest
  labels:
    {{- include "elanus.labels" . | nindent 4 }}
  annotations:
    nginx.ingress.kubernetes.io/service-upstream: "true"
    {{- with omit .Values.ingress.annotations "nginx.ingress.kubernetes.io/backend-protocol" }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  ingressClassName: {{ .Values.ingress.className }}
  tls:
    - hosts: [{{ .Values.ingress.host | quote }}]
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  rules:
    - host: {{ .Values.ingress.host | quote }}
      http:
        paths:
          {{- range list "/v1/" "/v2/" "/elanus/" "/ui" "/docs" "/openapi.json" }}
          - path: {{ . }}
            {{- /* Some versions of ingress-nginx reject a dot in other path types. */}}
            pathType: {{ contains "." . | ternary "ImplementationSpecific" "Prefix" }}
            backend:
              service:
                name: {{ $.Release.Name }}
                port:
                  name: milvus
          {{- end }}
{{- end }}
{{- if .Values.gateway.enabled }}
---
# One HTTPRoute carries gRPC too, since the service's appProtocol is HTTP/2. A Gateway may reject a GRPCRoute and an
# HTTPRoute that share a host name.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "elanus.labels" . | nindent 4 }}
  {{- with .Values.gateway.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  parentRefs:
    {{- .Values.gateway.parentRefs | default nil | required "gateway.parentRefs is needed: [{name: GATEWAY}]" | toYaml | nindent 4 }}
  {{- with .Values.gateway.hostnames }}
  hostnames:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    - backendRefs:
        - {name: {{ .Release.Name }}, port: {{ .Values.service.port }}}
      {{- with .Values.gateway.timeout }}
      timeouts: {request: {{ . }}}
      {{- end }}
{{- end }}
