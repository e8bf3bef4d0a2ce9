{{- if and .Release.IsUpgrade (not (include "elanus.setting" (list . "access.enabled"))) }}
{{- fail "an upgrade must say whether the release has access control, which an install turns on by default: add --set 'settings.access\\.enabled=true', or false to let everyone in" }}
{{- end }}
{{- if and (include "elanus.needsPrivateNetwork" .) (not (include "elanus.hasNetworkPolicy" .)) }}
{{- fail "the port between the cluster's processes would bypass access control: set networkPolicy.enabled=true, or the setting cluster.tls_certificate, or cluster.network_is_private if a policy of your own protects that port" }}
{{- end }}
{{- with include "elanus.rootSecret" . }}
{{- $stored := ((lookup "v1" "Secret" $.Release.Namespace .).data).ELANUS_ROOT_PASSWORD }}
# It is kept like the data, since root keeps this password when the release is installed again.
apiVersion: v1
kind: Secret
metadata:
  name: {{ . }}
  labels:
    {{- include "elanus.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  ELANUS_ROOT_PASSWORD: {{ $stored | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
