# A standalone server on a volume, at http://127.0.0.1:19530:
#   docker compose -f deploy/compose/standalone.yaml up --detach --wait
# It asks for no credentials, so its ports are published on loopback only.
name: elanus

services:
  elanus:
    build: {context: ../.., dockerfile: deploy/Dockerfile}
    command: [serve, --data=/data, --host=0.0.0.0]
    environment:
      ELANUS_ACCESS_ENABLED: "false" # For passwords, write "true" and add ELANUS_ROOT_PASSWORD.
      ELANUS_SERVER_STOP_GRACE_S: "20"
      TMPDIR: /cache
    ports:
      - 127.0.0.1:19530:19530
      - 127.0.0.1:9091:9091
    volumes:
      - data:/data
      - cache:/cache
    init: true
    read_only: true
    restart: unless-stopped
    stop_grace_period: 30s

volumes:
  data:
  cache:
