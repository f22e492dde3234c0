# Starts a scheduler with its executors in one container, and a program that uses it in another:
#   docker compose -f deploy/compose.yaml up
services:
  scheduler:
    image: ray-sched
    build: {context: .., dockerfile: deploy/Dockerfile}
    init: true          # reaps the processes that functions leave behind
    shm_size: 1gb       # for large values
    environment: {RAY_SCHED_STOP_TIMEOUT_S: "20"}   # grace period for running calls
    stop_grace_period: 50s                          # twice that, plus 10 s
    volumes: ["store:/store"]
  client:
    image: ray-sched
    depends_on: {scheduler: {condition: service_healthy}}
    environment: {RAY_SCHED_HOST: scheduler}
    volumes: ["../examples:/examples:ro"]
    command: ["python", "/examples/cart.py"]
volumes:
  store:
