# A small cluster with etcd and MinIO, at http://127.0.0.1:19530:
#   docker compose -f deploy/compose/cluster.yaml up --detach --wait
# It is for trying a cluster out: one process per role, on one machine, and only the proxy is published, on loopback.
name: elanus-cluster

x-role: &role
  build: {context: ../.., dockerfile: deploy/Dockerfile}
  environment:
    # For passwords, write "true", and add ELANUS_ROOT_PASSWORD and ELANUS_CLUSTER_NETWORK_IS_PRIVATE: "true".
    ELANUS_ACCESS_ENABLED: "false"
    ELANUS_CLUSTER_META: etcd://etcd:2379/elanus
    ELANUS_CLUSTER_STORE: s3://elanus/cluster
    ELANUS_CLUSTER_CACHE: /cache
    ELANUS_CLUSTER_HOST: 0.0.0.0
    ELANUS_SERVER_HOST: 0.0.0.0
    ELANUS_SERVER_STOP_GRACE_S: "20"
    AWS_ENDPOINT_URL: http://minio:9000
    AWS_REGION: us-east-1
    AWS_ACCESS_KEY_ID: ${MINIO_ROOT_USER:-minioadmin}
    AWS_SECRET_ACCESS_KEY: ${MINIO_ROOT_PASSWORD:-minioadmin}
  # The roles wait for both by themselves; this only makes them stop first.
  depends_on: [etcd, minio]
  init: true
  read_only: true
  restart: unless-stopped
  stop_grace_period: 30s

services:
  etcd:
    image: quay.io/coreos/etcd:v3.5.18
    command:
      - etcd
      - --data-dir=/etcd
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd:2379
    volumes:
      - etcd:/etcd
    restart: unless-stopped

  minio:
    image: quay.io/minio/minio:RELEASE.2025-04-22T22-12-26Z
    # MinIO serves a directory of its volume as a bucket.
    entrypoint: [sh, -c, "mkdir -p /minio/elanus && exec minio server /minio --address :9000"]
    environment:
      MINIO_ROOT_USER: ${MINIO_ROOT_USER:-minioadmin}
      MINIO_ROOT_PASSWORD: ${MINIO_ROOT_PASSWORD:-minioadmin}
    volumes:
      - minio:/minio
    restart: unless-stopped

  # Each process advertises its service's name. For another node of a role, add a service with a name of its own.
  coordinator:
    <<: *role
    command: [run, coordinator, --advertise=coordinator]
  streaming:
    <<: *role
    command: [run, streaming, --advertise=streaming]
  query:
    <<: *role
    command: [run, query, --advertise=query]
  data:
    <<: *role
    command: [run, data, --advertise=data]
  proxy:
    <<: *role
    command: [run, proxy, --advertise=proxy]
    ports:
      - 127.0.0.1:19530:19530
      - 127.0.0.1:9091:9091

volumes:
  etcd:
  minio:
