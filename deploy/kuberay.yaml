# Starts a Ray cluster with a scheduler group on Kubernetes, through the KubeRay operator:
#   kubectl apply -f deploy/kuberay.yaml
# docs/deploy.md explains it. Replace REGISTRY and VERSION to name your image of deploy/Dockerfile.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: ray-sched
spec:
  rayVersion: 2.61.0
  authOptions: {mode: token}  # KubeRay creates the token that all nodes share
  enableInTreeAutoscaling: true
  autoscalerOptions:
    version: v2
    # Starts when a node's last executor is removed: see executor.idle_timeout_s in deploy/group.yaml.
    idleTimeoutSeconds: 120
  headGroupSpec:
    rayStartParams:
      num-cpus: "0"
    # Workers find the head through this service, even while the group is not ready.
    headService:
      spec: {clusterIP: None, publishNotReadyAddresses: true}
    template:
      spec:
        securityContext: {fsGroup: 100}  # the image's user may write to the volume, and read the keys
        terminationGracePeriodSeconds: 1210  # twice RAY_SCHED_STOP_TIMEOUT_S, plus 10 s
        containers:
          - name: ray-head
            image: REGISTRY/ray-sched:VERSION
            # KubeRay runs this, and then starts Ray in the same container. Only there can the group join Ray.
            command:
              - >-
                (until ray-sched up --address "$POD_IP:6379" --host "$POD_IP" --config group.yaml
                --kvs-path /store/kvs --detach; do sleep 2; done &)
            # Running calls finish before Ray gets SIGTERM.
            lifecycle:
              preStop:
                exec: {command: [sh, -c, 'ray-sched down --host "$POD_IP"']}
            env:
              - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
              - {name: RAY_SCHED_STOP_TIMEOUT_S, value: "600"}
              - {name: RAY_SCHED_GROUP, value: ray-sched}  # the store lists DAGs under this name
              - {name: RAY_worker_niceness, value: "0"}
              - {name: RAY_memory_monitor_refresh_ms, value: "0"}
              - {name: RAY_ROTATION_MAX_BYTES, value: "50000000"}
              - {name: RAY_ROTATION_BACKUP_COUNT, value: "1"}
              - {name: RAY_USAGE_STATS_ENABLED, value: "0"}
              - {name: RAY_USAGE_STATS_REPORT_URL, value: none}  # or Ray reports that statistics are off
              # This requires access keys, which are in the secret ray-sched-keys.
              # - {name: RAY_SCHED_SECURITY_CURVE, value: /keys}
              # These two expose the HTTP API and the web page to other pods, with a token that survives restarts.
              # - {name: RAY_SCHED_WEB_HOST, value: 0.0.0.0}
              # - {name: RAY_SCHED_WEB_TOKEN, valueFrom: {secretKeyRef: {name: ray-sched-http, key: token}}}
            readinessProbe:
              exec:
                command: [python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8266/healthz')"]
              periodSeconds: 5
              timeoutSeconds: 10
            ports:
              - {containerPort: 6379, name: gcs}
              - {containerPort: 8265, name: dashboard}
              - {containerPort: 8080, name: metrics}
            resources:
              limits: {cpu: "4", memory: 8Gi}
              requests: {cpu: "4", memory: 8Gi}
            volumeMounts:
              - {name: store, mountPath: /store}
              - {name: keys, mountPath: /keys}
        volumes:
          - name: store
            persistentVolumeClaim: {claimName: ray-sched-store}
          - name: keys
            secret: {secretName: ray-sched-keys, optional: true, defaultMode: 0440}
  workerGroupSpecs:
    - groupName: executor  # for the kind `cpu`
      replicas: 1
      minReplicas: 1
      maxReplicas: 8
      rayStartParams: {}
      template:
        spec:
          securityContext: {fsGroup: 100}
          terminationGracePeriodSeconds: 600
          containers:
            - name: ray-worker
              image: REGISTRY/ray-sched:VERSION
              # Running calls finish before Ray gets SIGTERM: the raylet exits after the executors have drained.
              lifecycle: &drain
                preStop:
                  exec:
                    command:
                      - sh
                      - -c
                      - >-
                        ray drain-node --address "$RAY_ADDRESS" --reason DRAIN_NODE_REASON_PREEMPTION
                        --reason-message "the pod is deleted" && while pidof raylet; do sleep 1; done
              env: &worker
                - {name: RAY_worker_niceness, value: "0"}
                - {name: RAY_memory_monitor_refresh_ms, value: "0"}
                - {name: RAY_ROTATION_MAX_BYTES, value: "50000000"}
                - {name: RAY_ROTATION_BACKUP_COUNT, value: "1"}
              resources:
                limits: {cpu: "4", memory: 8Gi}
                requests: {cpu: "4", memory: 8Gi}
              volumeMounts: [{name: keys, mountPath: /keys}]
          volumes: &keys
            - name: keys
              secret:
                secretName: ray-sched-keys
                optional: true
                defaultMode: 0440
                items:  # not the group's secret key
                  - {key: group.key, path: group.key}
                  - {key: executor.key, path: executor.key}
                  - {key: executor.key_secret, path: executor.key_secret}
    - groupName: gpu-executor  # for the kind `gpu` in group.yaml
      replicas: 0
      minReplicas: 0
      maxReplicas: 2
      labels: {ray-sched/reserved-for: gpu}  # a backlog of other kinds does not launch these pods
      rayStartParams:
        num-gpus: "1"
      template:
        spec:
          securityContext: {fsGroup: 100}
          terminationGracePeriodSeconds: 600
          containers:
            - name: ray-worker
              image: REGISTRY/ray-sched:VERSION
              lifecycle: *drain
              env: *worker
              resources:
                limits: {cpu: "4", memory: 16Gi, nvidia.com/gpu: 1}
                requests: {cpu: "4", memory: 16Gi, nvidia.com/gpu: 1}
              volumeMounts: [{name: keys, mountPath: /keys}]
          volumes: *keys
---
# Jobs, schedules, functions, DAGs and values. They outlive the head's pod.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: ray-sched-store
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
# For clients in the Kubernetes cluster. The name resolves to the head pod, while that is ready.
apiVersion: v1
kind: Service
metadata:
  name: ray-sched
spec:
  clusterIP: None
  selector:
    ray.io/cluster: ray-sched
    ray.io/node-type: head
  ports:
    - {name: call-queue, port: 4999}
    - {name: connect, port: 5000}
    - {name: function-create, port: 5001}
    - {name: function-call, port: 5002}
    - {name: list, port: 5003}
    - {name: dag-create, port: 5004}
    - {name: dag-call, port: 5005}
    - {name: dag-delete, port: 5006}
    - {name: status, port: 5007}
    - {name: scheduler-update, port: 5008}
    - {name: relay, port: 5009}
    - {name: pin-accept, port: 5010}
    - {name: continuation, port: 5011}
    - {name: kvs-storage, port: 6200}
    - {name: kvs-files, port: 6201}
    - {name: kvs-routing-0, port: 6450}
    - {name: kvs-routing-1, port: 6451}
    - {name: kvs-routing-2, port: 6452}
    - {name: kvs-routing-3, port: 6453}
    - {name: http, port: 8266}
