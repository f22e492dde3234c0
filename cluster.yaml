# Starts a Ray cluster with a scheduler group on AWS. docs/deploy.md has the commands, which replace UBUNTU and
# UBUNTU_GPU by the images of your region.

cluster_name: ray-sched
max_workers: 10
# Counts after the executors have left a node: see executor.idle_timeout_s in deploy/group.yaml.
idle_timeout_minutes: 2

provider:
  type: aws
  region: us-west-2
  cache_stopped_nodes: false
  # Ray opens all ports between the machines of the cluster, and SSH for everybody. These rules are for programs
  # outside the cluster. Set CidrIp to your network, never to 0.0.0.0/0: everybody who reaches these ports can
  # run code on the executors.
  security_group:
    GroupName: ray-sched
    IpPermissions:
      - IpProtocol: tcp  # clients, and executors and schedulers of the original Cloudburst
        FromPort: 4999
        ToPort: 5011
        IpRanges: [{CidrIp: 172.31.0.0/16}]
      - IpProtocol: tcp  # key-value store: storage
        FromPort: 6200
        ToPort: 6200
        IpRanges: [{CidrIp: 172.31.0.0/16}]
      - IpProtocol: tcp  # key-value store: routing
        FromPort: 6450
        ToPort: 6453
        IpRanges: [{CidrIp: 172.31.0.0/16}]

auth:
  ssh_user: ubuntu

head_node_type: scheduler
available_node_types:
  # The scheduler group and the key-value store. Without a CPU for Ray, it gets no executors, which would slow
  # them down.
  scheduler:
    resources: {CPU: 0}
    node_config: &machine
      ImageId: UBUNTU
      InstanceType: m6i.xlarge
      BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 50, VolumeType: gp3}}]
  # Ray starts one executor for each CPU, as many as the work can use.
  executor:  # for the kind `cpu`
    min_workers: 1
    max_workers: 8
    resources: {CPU: 4}
    node_config: *machine
  gpu_executor:  # for the kind `gpu` in deploy/group.yaml
    min_workers: 0
    max_workers: 2
    resources: {CPU: 4, GPU: 1}
    node_config:
      ImageId: UBUNTU_GPU  # has the driver
      InstanceType: g4dn.xlarge

# The token that all nodes share, and this package. Ray copies them from this machine to all others.
file_mounts:
  /home/ubuntu/.ray/auth_token: ~/.ray/auth_token
  /home/ubuntu/ray_sched: .
rsync_exclude: [".git", ".venv*", ".hypothesis", ".*cache", "build", "__pycache__", "node_modules", "*.egg-info"]

# All machines, and the one that runs `ray up`, need the same versions of Ray and Python.
setup_commands:
  # A new machine may still install packages itself.
  - >-
    (cloud-init status --wait || true) >/dev/null 2>&1; sudo apt-get update -q &&
    sudo DEBIAN_FRONTEND=noninteractive apt-get install -qy python3-venv
  - python3 -m venv ~/venv && ~/venv/bin/pip install -q --require-hashes -r ~/ray_sched/requirements/cluster.txt
  - ~/venv/bin/pip install -q --no-deps --no-build-isolation ~/ray_sched
  # `ray down` runs `ray stop` on the head, and must find it.
  - grep -qs '~/venv/bin' ~/.bashrc || echo 'export PATH=~/venv/bin:$PATH' >> ~/.bashrc
head_setup_commands:
  - ~/venv/bin/pip install -q boto3

head_start_ray_commands:
  - ~/venv/bin/ray stop
  - >-
    ulimit -n 65536;
    export RAY_AUTH_MODE=token RAY_worker_niceness=0 RAY_memory_monitor_refresh_ms=0;
    export RAY_process_group_cleanup_enabled=1;
    ~/venv/bin/ray start --head --num-cpus=0 --port=6379 --node-manager-port=6380 --object-manager-port=6381
    --min-worker-port=10002 --max-worker-port=10999 --metrics-export-port=8090 --disable-usage-stats
    --autoscaling-config=~/ray_bootstrap_config.yaml
  - >-
    export RAY_AUTH_MODE=token;
    IP=$(hostname -I | cut -d' ' -f1);
    ~/venv/bin/ray-sched up --address $IP:6379 --host $IP --config ~/ray_sched/deploy/group.yaml --detach
worker_start_ray_commands:
  - ~/venv/bin/ray stop
  - >-
    ulimit -n 65536;
    export RAY_AUTH_MODE=token RAY_worker_niceness=0 RAY_memory_monitor_refresh_ms=0;
    export RAY_process_group_cleanup_enabled=1;
    ~/venv/bin/ray start --address=$RAY_HEAD_IP:6379 --node-manager-port=6380 --object-manager-port=6381
    --min-worker-port=10002 --max-worker-port=10999 --metrics-export-port=8090 --disable-usage-stats
