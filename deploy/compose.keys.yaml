# Enables access keys for compose.yaml:
#   docker compose -f deploy/compose.yaml -f deploy/compose.keys.yaml up
# The first start creates the keys. The group's keys are next to its store, and the client's in a separate volume.
services:
  keys:
    image: ray-sched-keys  # two builds that export the same tag at once can fail
    build: {context: .., dockerfile: deploy/Dockerfile}
    volumes: ["store:/store", "client-keys:/keys"]
    command:
      - sh
      - -c
      - test -d /store/keys || { ray-sched keys new client --dir /store/keys && mv /store/keys/clients/client/* /keys; }
  scheduler:
    depends_on: {keys: {condition: service_completed_successfully}}
    environment: {RAY_SCHED_SECURITY_CURVE: /store/keys}
  client:
    environment: {RAY_SCHED_KEYS: /keys}
    volumes: ["client-keys:/keys:ro"]
volumes:
  client-keys:
