# Starts a Ray cluster with a scheduler group on your own machines, through SSH:  ray up cluster-local.yaml
# Set the addresses, the user and the key. Settings are in deploy/group.yaml. docs/deploy.md explains each step.

cluster_name: ray-sched-local

provider:
  type: local
  # The scheduler group and the key-value store. They listen on this address, which may be a hostname.
  head_ip: 192.168.1.10
  # Executors.
  worker_ips: [192.168.1.11, 192.168.1.12]

auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/id_ed25519

# The token that all nodes share, and this package.
file_mounts:
  /home/ubuntu/.ray/auth_token: ~/.ray/auth_token
  /home/ubuntu/ray_sched: .
rsync_exclude: [".git", ".venv*", ".hypothesis", ".*cache", "build", "__pycache__", "node_modules", "*.egg-info",
  "keys/clients/*/"]  # the clients' secret keys

# Installs ray_sched and deploy/app-requirements.txt. Apps bring their own packages: `ray-sched deploy --requirements`.
head_setup_commands:
  - sh ~/ray_sched/deploy/install.sh
worker_setup_commands:  # Ray abandons a node after one failed command
  - until sh ~/ray_sched/deploy/install.sh; do sleep 10; done

# `node start` drains a running node, sets Ray's ports and environment variables, and installs a systemd service.
# To join this cluster to another as an additional scheduler (docs/schedulers.md), remove --kvs-path below, and put
# RAY_SCHED_JOIN=OTHER_HEAD before that command. Use a different cluster_name.
head_start_ray_commands:
  - >-
    ~/venv/bin/ray-sched node start --config ~/ray_sched/deploy/group.yaml --kvs-path ~/store/kvs.db
    -- ray start --head --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ~/venv/bin/ray-sched node start --config ~/ray_sched/deploy/group.yaml -- ray start --address=$RAY_HEAD_IP
