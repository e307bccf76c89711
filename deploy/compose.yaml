# echo "KNOT_CLUSTER_KEY=$(knot genkey)" > .env && docker compose up --wait
x-server: &server
  image: ${IMAGE:-localhost/knot:0.1.4}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s
  # Podman ignores the health check of an image in OCI format.
  healthcheck:
    test: [CMD, /usr/bin/knot, wait, --timeout, 3s]
    interval: 10s
    start_period: 5m

x-environment: &environment
  KNOT_ZONE: main
  KNOT_TLS_SHARED: "true"
  # The web ports of spaces. Browsers resolve names below `localhost` without DNS.
  KNOT_WILDCARD_DOMAIN: "*.knot.localhost"
  KNOT_TLS_NAMES: "*.knot.localhost"
  # During a rotation, .env lists two keys with a comma between them. See docs/operate/keys.md.
  KNOT_CLUSTER_KEYS: ${KNOT_CLUSTER_KEY:?run knot genkey}
  KNOT_CLUSTER_PEERS: knot1:3100,knot2:3100,knot3:3100

services:
  knot1:
    <<: *server
    hostname: knot1
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["knot1:/var/lib/knot"]
    environment:
      <<: *environment
      KNOT_URL: https://localhost:3000
      KNOT_CLUSTER_ADVERTISE_ADDR: knot1:3100
  knot2:
    <<: *server
    hostname: knot2
    ports: ["127.0.0.1:3001:3000"]
    volumes: ["knot2:/var/lib/knot"]
    environment:
      <<: *environment
      KNOT_URL: https://localhost:3001
      KNOT_CLUSTER_ADVERTISE_ADDR: knot2:3100
  knot3:
    <<: *server
    hostname: knot3
    ports: ["127.0.0.1:3002:3000"]
    volumes: ["knot3:/var/lib/knot"]
    environment:
      <<: *environment
      KNOT_URL: https://localhost:3002
      KNOT_CLUSTER_ADVERTISE_ADDR: knot3:3100

volumes:
  knot1:
  knot2:
  knot3:
