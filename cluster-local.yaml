# Starts a Ray cluster with a scheduler group on your own machines, through SSH:  ray up cluster-local.yaml
# Set the addresses, the user and the key. docs/deploy.md explains each step.

cluster_name: ray-sched-local

provider:
  type: local
  # The scheduler group and the key-value store. They listen on this address.
  head_ip: 192.168.1.10
  # Executors.
  worker_ips: [192.168.1.11, 192.168.1.12]

auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/id_ed25519

# Both must be the number of worker_ips.
min_workers: 2
max_workers: 2

# The token that all nodes share, and this package.
file_mounts:
  /home/ubuntu/.ray/auth_token: ~/.ray/auth_token
  /home/ubuntu/ray_sched: .
rsync_exclude: [".git", ".venv*", ".hypothesis", ".*cache", "build", "__pycache__", "node_modules", "*.egg-info"]

# All machines, and the one that runs `ray up`, need the same versions of Ray and Python.
setup_commands:
  - python3 -m venv ~/venv && ~/venv/bin/pip install -q --require-hashes -r ~/ray_sched/requirements/cluster.txt
  - ~/venv/bin/pip install -q --no-deps --no-build-isolation ~/ray_sched
  # `ray down` runs `ray stop` on the head, and must find it.
  - grep -qs '~/venv/bin' ~/.bashrc || echo 'export PATH=~/venv/bin:$PATH' >> ~/.bashrc

# The head uses the address to which `ray up` has connected. Version 2 of Ray's autoscaler, the default, counts the
# head of a local cluster as a worker, and never starts the last worker.
head_start_ray_commands:
  - ~/venv/bin/ray stop
  - >-
    ulimit -n 65536;
    export RAY_AUTH_MODE=token RAY_worker_niceness=0 RAY_memory_monitor_refresh_ms=0 RAY_enable_autoscaler_v2=0;
    export RAY_process_group_cleanup_enabled=1;
    IP=$(echo $SSH_CONNECTION | cut -d' ' -f3);
    ~/venv/bin/ray start --head --num-cpus=0 --node-ip-address=$IP --port=6379
    --node-manager-port=6380 --object-manager-port=6381
    --min-worker-port=10002 --max-worker-port=10999 --metrics-export-port=8090 --disable-usage-stats
    --autoscaling-config=~/ray_bootstrap_config.yaml
  - >-
    export RAY_AUTH_MODE=token;
    IP=$(echo $SSH_CONNECTION | cut -d' ' -f3);
    ~/venv/bin/ray-sched up --address $IP:6379 --host $IP
    --config ~/ray_sched/deploy/group.yaml --detach
worker_start_ray_commands:
  - ~/venv/bin/ray stop
  - >-
    ulimit -n 65536;
    export RAY_AUTH_MODE=token RAY_worker_niceness=0 RAY_memory_monitor_refresh_ms=0;
    export RAY_process_group_cleanup_enabled=1;
    ~/venv/bin/ray start --address=$RAY_HEAD_IP:6379
    --node-manager-port=6380 --object-manager-port=6381
    --min-worker-port=10002 --max-worker-port=10999 --metrics-export-port=8090 --disable-usage-stats
