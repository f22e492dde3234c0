# Starts a Ray cluster with a scheduler group on AWS. docs/deploy.md has the commands, which replace UBUNTU and
# UBUNTU_GPU by the images of your region. Settings are in deploy/group.yaml.

cluster_name: ray-sched
max_workers: 10
# Starts when a node's last executor is removed: see executor.idle_timeout_s in deploy/group.yaml.
idle_timeout_minutes: 2

provider:
  type: aws
  region: us-west-2
  availability_zone: us-west-2a  # the store's EBS volume is tied to one zone
  cache_stopped_nodes: false
  # Ray opens all ports between the machines of the cluster, and SSH for everyone. These rules are for programs
  # outside the cluster. Set CidrIp to your network, never to 0.0.0.0/0: anyone who can reach these ports can
  # run code on the executors. Ray applies these rules only to a new security group: see docs/deploy.md to change them.
  security_group:
    GroupName: ray-sched
    IpPermissions:
      - IpProtocol: tcp  # clients, and Cloudburst executors and schedulers
        FromPort: 4999
        ToPort: 5011
        IpRanges: [{CidrIp: 172.31.0.0/16}]
      - IpProtocol: tcp  # key-value store: storage, and large values
        FromPort: 6200
        ToPort: 6201
        IpRanges: [{CidrIp: 172.31.0.0/16}]
      - IpProtocol: tcp  # key-value store: routing
        FromPort: 6450
        ToPort: 6453
        IpRanges: [{CidrIp: 172.31.0.0/16}]
      - IpProtocol: tcp  # HTTP, if deploy/group.yaml exposes it
        FromPort: 8266
        ToPort: 8266
        IpRanges: [{CidrIp: 172.31.0.0/16}]

auth:
  ssh_user: ubuntu

head_node_type: scheduler
available_node_types:
  # The scheduler group and the key-value store. The head node offers no CPUs to Ray, so that no executor slows
  # them down. Ray replaces the head when its node_config changes: see docs/deploy.md.
  scheduler:
    resources: {CPU: 0}
    node_config:
      # Without this, the head has full access to EC2 and S3. docs/deploy.md creates the role.
      # IamInstanceProfile: {Name: ray-sched-head}
      ImageId: UBUNTU
      InstanceType: m6i.xlarge
      BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 50, VolumeType: gp3, Encrypted: true}}]
  # Ray starts one executor for each CPU, up to what the load requires.
  executor:  # for the kind `cpu`
    min_workers: 1
    max_workers: 8
    resources: {CPU: 4}
    node_config:
      ImageId: UBUNTU
      InstanceType: m6i.xlarge
      BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 50, VolumeType: gp3, Encrypted: true}}]
  gpu_executor:  # for the kind `gpu` in deploy/group.yaml
    min_workers: 0
    max_workers: 2
    resources: {CPU: 4, GPU: 1}
    labels: {ray-sched/reserved-for: gpu}  # a backlog of other kinds does not launch these nodes
    node_config:
      ImageId: UBUNTU_GPU  # includes the GPU driver
      InstanceType: g4dn.xlarge

# The token that all nodes share, and this package. Ray copies them from this machine to all others.
file_mounts:
  /home/ubuntu/.ray/auth_token: ~/.ray/auth_token
  /home/ubuntu/ray_sched: .
rsync_exclude: [".git", ".venv*", ".hypothesis", ".*cache", "build", "__pycache__", "node_modules", "*.egg-info",
  "keys/clients/*/"]  # the clients' secret keys

# Installs ray_sched and deploy/app-requirements.txt. Apps bring their own packages: `ray-sched deploy --requirements`.
setup_commands:
  # A new instance may still be installing packages.
  - (cloud-init status --wait || true) >/dev/null 2>&1
  # Automatic updates may hold apt's locks, and `apt-get update` cannot wait for them.
  - >-
    until python3 -c 'import ensurepip' 2>/dev/null; do
    sudo apt-get update -q && sudo DEBIAN_FRONTEND=noninteractive apt-get install -qy python3-venv && break;
    sleep 10; done
head_setup_commands:
  - sh ~/ray_sched/deploy/install.sh
  - ~/venv/bin/pip install -q boto3
worker_setup_commands:  # Ray abandons a node after one failed command
  - until sh ~/ray_sched/deploy/install.sh; do sleep 10; done

# `node start` drains a running node, sets Ray's ports and environment variables, and installs a systemd service.
# To join this cluster to another as an additional scheduler (docs/schedulers.md), remove --kvs-path below, and put
# RAY_SCHED_JOIN=OTHER_HEAD before that command. Use a different cluster_name.
head_start_ray_commands:
  - ~/venv/bin/ray-sched node volume /store --size-gb 50
  - >-
    ~/venv/bin/ray-sched node start --config ~/ray_sched/deploy/group.yaml --kvs-path /store/kvs.db
    -- ray start --head --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ~/venv/bin/ray-sched node start --config ~/ray_sched/deploy/group.yaml -- ray start --address=$RAY_HEAD_IP
