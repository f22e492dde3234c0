# Settings of a scheduler group in a cluster of several nodes (docs/settings.md lists all settings).
stop_timeout_s: 600     # grace period for running calls at a restart or shutdown
# web: {host: 0.0.0.0}  # exposes the HTTP API and the web page on port 8266
security:
  # curve: ~/ray_sched/keys  # with `ray up`: requires access keys from `ray-sched keys new`
  functions_call: true  # allow nested calls, even with access keys
executor:
  idle_timeout_s: 300   # idle executors are then removed, and Ray's autoscaler removes their nodes
  min_count: 0          # minimum number of executors
  max_count: 0          # maximum number of executors; 0: as many as the load requires
  kinds:                # executor pools besides `cpu`; cluster.yaml and kuberay.yaml have nodes for both
    gpu: {num_cpus: 4, num_gpus: 1}
