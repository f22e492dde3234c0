# The image for Docker and Kubernetes:  docker build -f deploy/Dockerfile -t ray-sched .
# Clients and the functions in an existing store need the same version: --build-arg PYTHON=3.11
ARG PYTHON=3.14
FROM python:${PYTHON}-slim
RUN useradd --create-home --uid 1000 --gid users ray && install -d -o ray -g users /store /keys
WORKDIR /home/ray
COPY requirements/cluster.txt install/
RUN pip install --no-cache-dir --require-hashes -r install/cluster.txt
COPY deploy/app-requirements.txt install/
RUN pip install --no-cache-dir -r install/app-requirements.txt
COPY pyproject.toml README.md LICENSE install/
COPY ray_sched install/ray_sched
RUN pip install --no-cache-dir --no-deps --no-build-isolation ./install
COPY deploy/group.yaml deploy/healthy.py ./
# Without a cluster file in its home folder, a Ray head node asks the clouds' metadata services where it runs.
COPY deploy/ray_bootstrap_config.yaml ./
USER ray
VOLUME /store
# Short enough for the 10 s that Docker waits by default. compose.yaml and kuberay.yaml allow more.
ENV RAY_SCHED_STOP_TIMEOUT_S=4
# Allow nested calls, even with access keys.
ENV RAY_SCHED_SECURITY_FUNCTIONS_CALL=true
# The group listens on the container's own address, which other containers reach by hostname.
CMD exec ray-sched up --host "$(hostname -i | cut -d' ' -f1)" --kvs-path /store/kvs
HEALTHCHECK --start-period=60s --timeout=20s CMD python /home/ray/healthy.py
