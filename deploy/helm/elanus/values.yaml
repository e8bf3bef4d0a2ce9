# Without `meta` and `store`, the release is one standalone pod on a volume. With both, it is a cluster; the chart
# installs neither etcd nor an object store.
meta: ""          # etcd://etcd-0.etcd:2379,etcd-1.etcd:2379/elanus
store: ""         # s3://bucket/prefix, az://container/prefix or gs://bucket/prefix
# A cluster's WAL: store:// (object store), kafka://HOST:PORT[,HOST:PORT…]/PREFIX, or pulsar://HOST:PORT/TENANT/NAMESPACE/PREFIX.
wal: "store://"

image:
  repository: elanus
  tag: ""         # the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: [] # names of secrets

# A secret whose keys become environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_ENDPOINT_URL, …
credentialsSecret: ""
# Additional environment variables, in the format of a container's `env`: with `value`, or with `valueFrom` for a single key of a secret.
env: []
# Secrets whose keys become files, /secrets/NAME/KEY, for variables and settings that name certificates or tokens.
secretFiles: []
serviceAccountName: ""
# Settings by name, as `--set NAME=VALUE` takes them; `elanus settings` lists them.
# An install turns access.enabled on unless it is given here, and an upgrade fails unless it is. Root's first password is
# generated into the secret RELEASE-root-password, unless `env` or `credentialsSecret` has ELANUS_ROOT_PASSWORD.
settings:
  cluster.lease_s: "10"
logLevel: info

# Each pod has one ephemeral writable directory. `cacheSize` limits it; `cacheBytesMax` limits the object cache in it.
# Local models are downloaded there too. To reserve the space on a node, add `ephemeral-storage` to the resources' requests.
cacheSize: 20Gi
cacheBytesMax: 16000000000

# The time in which a terminating pod hands over its work.
terminationGraceSeconds: 60
# How much longer a streaming or query pod may stay. It does so only while other pods are loading its data.
handoverSeconds: 1800
# A further pause of a rollout, between a new pod becoming ready and the next old one terminating.
minReadySeconds: 0
# How long a terminating proxy still accepts connections, while Kubernetes and load balancers remove its address.
# It is part of `terminationGraceSeconds`.
drainSeconds: 10

# A server's memory limit is its memory budget. Without `resources.limits.memory`, the limit is this multiple of the
# memory request, and at least 512Mi. 0: no limit, so that each pod takes the whole node's memory as its budget.
memoryLimitFactor: 2

standalone:
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  persistence:
    size: 10Gi
    storageClass: ""    # the cluster's default
    existingClaim: ""   # instead of the claim RELEASE-data, which `helm uninstall` keeps

roles:
  coordinator:
    replicas: 2   # one leader and one standby
    resources:
      requests: {cpu: 100m, memory: 256Mi}
  streaming:
    replicas: 2
    resources:
      requests: {cpu: "1", memory: 2Gi}
  query:
    replicas: 2
    resources:
      requests: {cpu: "1", memory: 4Gi}
    # A HorizontalPodAutoscaler instead of `replicas`. `loadedPercent` is the share of the memory request that loaded
    # segments should take; it needs an adapter that serves elanus_loaded_bytes as an external metric. `cpuPercent` is
    # the target share of the CPU request: a new pod lowers that only if there are many or large shards. 0: not used.
    autoscaling: {enabled: false, minReplicas: 2, maxReplicas: 8, loadedPercent: 70, cpuPercent: 0}
  data:
    replicas: 1
    resources:
      requests: {cpu: "1", memory: 2Gi}
    # `jobsPerPod` counts running and waiting tasks; it needs elanus_jobs as an external metric.
    autoscaling: {enabled: false, minReplicas: 1, maxReplicas: 8, jobsPerPod: 4}
  proxy:
    replicas: 2
    resources:
      requests: {cpu: 500m, memory: 512Mi}
    autoscaling: {enabled: false, minReplicas: 2, maxReplicas: 8, cpuPercent: 70}

# A restart does not help a process that is short of CPU, and takes more CPU from the others. So a process is restarted
# only after two minutes without an answer, and gets ten minutes to open its metrics port.
probes:
  startup: {periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 300}
  liveness: {periodSeconds: 20, timeoutSeconds: 20, failureThreshold: 6}
  readiness: {periodSeconds: 5, timeoutSeconds: 10, failureThreshold: 6}

service:
  type: ClusterIP # or NodePort, LoadBalancer
  port: 19530
  nodePort: null
  # Traefik needs traefik.ingress.kubernetes.io/service.serversscheme: h2c for gRPC.
  annotations: {}
  # Close old connections so that a connection-level load balancer spreads load over new proxies.
  connectionAgeMaxSeconds: 300

# Clients connect to https://HOST:443. TLS is required: gRPC needs HTTP/2, which Ingress controllers offer only with TLS.
ingress:
  enabled: false
  className: nginx
  host: ""
  tlsSecret: ""   # the controller's own certificate
  # For ingress-nginx, matching deploy/nginx.conf; other controllers need their own annotations.
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: GRPC
    nginx.ingress.kubernetes.io/proxy-body-size: "0"
    nginx.ingress.kubernetes.io/proxy-connect-timeout: "1"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "600"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "600"

# An HTTPRoute of the Gateway API (1.2 or later) for gRPC, REST and the console. The Gateway is yours, and ends TLS.
gateway:
  enabled: false
  parentRefs: []  # [{name: public, namespace: gateways, sectionName: https}]
  hostnames: []
  annotations: {}
  timeout: 600s

# Admits only the release's own servers to the port between processes, which asks for no credentials.
# With access control, a cluster needs this policy, or the setting cluster.tls_certificate or cluster.network_is_private.
networkPolicy:
  enabled: null   # true on an install; an upgrade keeps what the release has
  clientsFrom: [] # who may reach the client port, as a NetworkPolicy's `from`; empty: everybody
  metricsFrom: [] # the same for the metrics port

monitoring:
  # These two need the Prometheus Operator. `labels` are what your Prometheus selects them by.
  serviceMonitor: {enabled: false, interval: 30s, labels: {}}
  alerts: {enabled: false, labels: {}}
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

# A CronJob that runs `elanus backup`, or with `every` a Deployment that backs up continuously.
backup:
  enabled: false
  schedule: "0 3 * * *"
  location: ""      # s3://bucket/prefix, az://… or gs://…, with the credentials of `credentialsSecret`
  existingClaim: "" # or a volume
  keep: 7
  every: ""         # such as 30s; replaces `schedule` and `keep`
  keepFor: 7d       # with `every`
  from: ""          # this release; on a standby, the primary's address

# The backup job and `helm test`, which are clients of the release. With access control, they log in with root's
# first password.
jobs:
  uri: ""         # the release's Service
  env: []         # ELANUS_TOKEN (USER:PASSWORD) for another user; SSL_CERT_FILE for a private certificate authority
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# The pods of each role are spread over these topologies. DoNotSchedule makes that a requirement.
spreading:
  topologyKeys: [kubernetes.io/hostname, topology.kubernetes.io/zone]
  whenUnsatisfiable: ScheduleAnyway
# The pod label that names its zone. Kubernetes 1.35 and later copy it from the node. Empty: servers know no zones.
zoneLabel: topology.kubernetes.io/zone
disruptionBudgets: true
nodeSelector: {}
tolerations: []
affinity: {}      # replaces the preference for nodes without a pod of the same role
priorityClassName: ""
podAnnotations: {}
podLabels: {}
