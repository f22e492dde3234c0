# Settings of a scheduler group in a cluster of several nodes (docs/settings.md has all).
stop_timeout_s: 600     # a restart or a stop waits so long for running calls
# web: {host: 0.0.0.0}  # lets other machines reach HTTP and the web page, at port 8266
security:
  # curve: ~/ray_sched/keys  # with `ray up`: admits only clients with access keys from `ray-sched keys new`
  functions_call: true  # functions may make calls, also with access keys
executor:
  idle_timeout_s: 300   # afterwards executors leave, and Ray's autoscaler removes their nodes
  min_count: 0          # so many stay
  max_count: 0          # so many at most; 0: as many as the work can use
  kinds:                # besides `cpu`; cluster.yaml and kuberay.yaml have nodes for both
    gpu: {num_cpus: 4, num_gpus: 1}
