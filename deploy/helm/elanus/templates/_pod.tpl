{{/* What the spec of every pod has. */}}
{{- define "elanus.podBasics" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- range $name := list "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" }}
{{- with get $.Values $name }}
{{ dict $name . | toYaml }}
{{- end }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{/* What every container has. It ends with `volumeMounts`, so that the caller can add to them. */}}
{{- define "elanus.containerBasics" -}}
image: {{ include "elanus.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
{{- /* The later secret wins, so a password in `credentialsSecret` takes the place of the generated one. */}}
{{- with list (include "elanus.rootSecret" .) .Values.credentialsSecret | compact }}
envFrom:
  {{- range . }}
  - secretRef:
      name: {{ . | quote }}
  {{- end }}
{{- end }}
volumeMounts:
  - {name: cache, mountPath: /cache}
  {{- range $index, $secret := .Values.secretFiles }}
  - {name: secret-{{ $index }}, mountPath: /secrets/{{ $secret }}, readOnly: true}
  {{- end }}
{{- end }}

{{- define "elanus.volumes" -}}
- name: cache
  emptyDir:
    sizeLimit: {{ .Values.cacheSize }}
{{- range $index, $secret := .Values.secretFiles }}
- name: secret-{{ $index }}
  secret:
    secretName: {{ $secret | quote }}
    defaultMode: 0440
{{- end }}
{{- end }}

{{/* The environment of a job, which is a client of the release. */}}
{{- define "elanus.jobEnv" -}}
- {name: TMPDIR, value: /cache}
{{- with .Values.env }}
{{ toYaml . }}
{{- end }}
{{- $names := list }}
{{- range concat .Values.env .Values.jobs.env }}{{ $names = append $names .name }}{{ end }}
{{- if and (include "elanus.controlsAccess" .) (not (has "ELANUS_TOKEN" $names)) }}
- {name: ELANUS_TOKEN, value: "root:$(ELANUS_ROOT_PASSWORD)"}
{{- end }}
{{- with .Values.jobs.env }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The pod template of a server. Takes (list ROOT COMPONENT RESOURCES); the component is a role or "standalone". */}}
{{- define "elanus.serverPod" -}}
{{- $root := index . 0 }}
{{- $component := index . 1 }}
{{- $values := $root.Values }}
{{- $selector := include "elanus.selector" (list $root $component) }}
{{- $standalone := eq $component "standalone" }}
{{- $servesClients := eq $component (include "elanus.frontend" $root) }}
{{- /* The last ten seconds are for closing files and leaving the cluster. At most half of the rest goes to draining. */}}
{{- $stopSeconds := sub $values.terminationGraceSeconds 10 }}
{{- $handoverSeconds := has $component (list "streaming" "query") | ternary (int $values.handoverSeconds) 0 }}
{{- $knowsZone := and $values.zoneLabel (not $standalone) }}
{{- $drainSeconds := eq $component "proxy" | ternary (min $values.drainSeconds (div $stopSeconds 2)) 0 -}}
metadata:
  labels:
    {{- merge (fromYaml $selector) $values.podLabels | toYaml | nindent 4 }}
  annotations:
    {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9091" }}
    {{- /* Otherwise the cache keeps the cluster autoscaler from freeing a machine. A standalone pod has no stand-in. */}}
    {{- if not $standalone }}
    {{- $_ := set $annotations "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "cache" }}
    {{- end }}
    {{- merge (dict) $values.podAnnotations $annotations | toYaml | nindent 4 }}
spec:
  {{- include "elanus.podBasics" $root | nindent 2 }}
  terminationGracePeriodSeconds: {{ add $values.terminationGraceSeconds $handoverSeconds }}
  {{- if $values.affinity }}
  affinity:
    {{- toYaml $values.affinity | nindent 4 }}
  {{- else if not $standalone }}
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels:
                {{- $selector | nindent 16 }}
  {{- end }}
  {{- if and (not $standalone) $values.spreading.topologyKeys }}
  topologySpreadConstraints:
    {{- range $values.spreading.topologyKeys }}
    - topologyKey: {{ . }}
      maxSkew: 1
      whenUnsatisfiable: {{ $values.spreading.whenUnsatisfiable }}
      labelSelector:
        matchLabels:
          {{- $selector | nindent 10 }}
    {{- end }}
  {{- end }}
  containers:
    - name: {{ $component }}
      args:
        {{- if $standalone }}
        - serve
        - --data=/data/elanus
        {{- else }}
        - run
        - {{ $component }}
        - {{ print "--meta=" (required "meta is needed with store: etcd://HOST:PORT/PREFIX" $values.meta) | quote }}
        - {{ print "--store=" (required "store is needed with meta: s3://BUCKET/PREFIX" $values.store) | quote }}
        - {{ print "--wal=" $values.wal | quote }}
        - --cache=/cache
        - --peer-host=0.0.0.0
        - --peer-port=19531
        - --advertise=$(POD_IP)
        - --set=cluster.cache_bytes_max={{ $values.cacheBytesMax | int64 }}
        {{- end }}
        - --host=0.0.0.0
        - --metrics-port=9091
        - --log-level={{ $values.logLevel }}
        {{- if $servesClients }}
        - --port=19530
        - --connection-age-max={{ $values.service.connectionAgeMaxSeconds }}
        {{- end }}
        {{- if $drainSeconds }}
        - --set=server.drain_s={{ $drainSeconds }}
        {{- end }}
        - --set=server.stop_grace_s={{ sub $stopSeconds $drainSeconds }}
        {{- /* Left out at its default, so that the image may be of a release without this setting. */}}
        {{- if and (has $component (list "streaming" "query")) (ne $handoverSeconds 1800) }}
        - --set=cluster.handover_s_max={{ $handoverSeconds }}
        {{- end }}
        {{- if not (include "elanus.setting" (list $root "access.enabled")) }}
        - --set=access.enabled=true
        {{- end }}
        {{- if and (include "elanus.needsPrivateNetwork" $root) (include "elanus.hasNetworkPolicy" $root) }}
        - --set=cluster.network_is_private=true
        {{- end }}
        {{- range $name, $value := $values.settings }}
        {{- if and $knowsZone (eq $name "cluster.labels") }}{{ $value = print "zone=$(POD_ZONE)," $value | trimSuffix "," }}{{ end }}
        - {{ printf "--set=%s=%s" $name (include "elanus.text" $value) | quote }}
        {{- end }}
      env:
        {{- if $standalone }}
        - {name: TMPDIR, value: /cache}
        {{- else }}
        - name: POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        {{- end }}
        {{- if $knowsZone }}
        - name: POD_ZONE
          valueFrom:
            fieldRef:
              fieldPath: metadata.labels['{{ $values.zoneLabel }}']
        - {name: ELANUS_CLUSTER_LABELS, value: "zone=$(POD_ZONE)"}
        {{- end }}
        {{- with $values.env }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - {name: metrics, containerPort: 9091}
        {{- if not $standalone }}
        - {name: peers, containerPort: 19531}
        {{- end }}
        {{- if $servesClients }}
        - {name: milvus, containerPort: 19530}
        {{- end }}
      {{- range $probe, $path := dict "startup" "/livez" "liveness" "/livez" "readiness" "/healthz" }}
      {{ $probe }}Probe:
        httpGet: {path: {{ $path }}, port: metrics}
        {{- with get $values.probes $probe }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
      {{- /* A server reads its memory budget when it starts. Resizing in place is on by default from 1.33. */}}
      {{- if semverCompare ">=1.33.0-0" $root.Capabilities.KubeVersion.Version }}
      resizePolicy:
        - {resourceName: memory, restartPolicy: RestartContainer}
      {{- end }}
      resources:
        {{- include "elanus.resources" (list $root (index . 2)) | nindent 8 }}
      {{- include "elanus.containerBasics" $root | nindent 6 }}
        {{- if $standalone }}
        - {name: data, mountPath: /data}
        {{- end }}
  volumes:
    {{- include "elanus.volumes" $root | nindent 4 }}
    {{- if $standalone }}
    - name: data
      persistentVolumeClaim:
        claimName: {{ $values.standalone.persistence.existingClaim | default (print $root.Release.Name "-data") | quote }}
    {{- end }}
{{- end }}
