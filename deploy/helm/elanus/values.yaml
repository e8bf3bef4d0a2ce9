# The stores that all processes share. Both are required; the chart installs neither etcd nor an object store.
meta: ""          # etcd://etcd-0.etcd:2379,etcd-1.etcd:2379/elanus
store: ""         # s3://bucket/prefix, az://container/prefix or gs://bucket/prefix
# The WAL: store:// (object store), kafka://HOST:PORT[,HOST:PORT…]/PREFIX, or pulsar://HOST:PORT/TENANT/NAMESPACE/PREFIX.
wal: "store://"

image:
  repository: elanus
  tag: ""         # the chart's appVersion
  pullPolicy: IfNotPresent

# A secret whose keys become environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_ENDPOINT_URL, …
credentialsSecret: ""
# Additional environment variables, in the format of a container's `env`: with `value`, or with `valueFrom` for a single key of a secret.
env: []
# Secrets whose keys become files, /secrets/NAME/KEY, for variables and settings that name certificates or tokens.
secretFiles: []
serviceAccountName: ""
# Settings by name, as `--set NAME=VALUE` takes them; `elanus settings` lists them.
settings:
  cluster.lease_s: "10"
logLevel: info

# Each pod has one ephemeral writable directory. `cacheSize` limits it; `cacheBytesMax` limits the object cache in it.
cacheSize: 20Gi
cacheBytesMax: 16000000000
terminationGraceSeconds: 60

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
  data:
    replicas: 1
    resources:
      requests: {cpu: "1", memory: 2Gi}
  proxy:
    replicas: 2
    resources:
      requests: {cpu: 500m, memory: 512Mi}

service:
  type: ClusterIP # or NodePort, LoadBalancer
  port: 19530
  nodePort: null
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

disruptionBudgets: true
nodeSelector: {}
tolerations: []
