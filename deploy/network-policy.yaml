# Blocks traffic to the pods of kuberay.yaml from all other pods, except those of this namespace with the label
# ray-sched-client=true. The cluster's network plugin has to support such policies.
#   kubectl apply -f deploy/network-policy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ray-sched
spec:
  podSelector:
    matchLabels: {ray.io/cluster: ray-sched}
  policyTypes: [Ingress]
  ingress:
    - from:  # Ray and the group themselves
        - podSelector:
            matchLabels: {ray.io/cluster: ray-sched}
    - from:  # clients
        - podSelector:
            matchLabels: {ray-sched-client: "true"}
      ports:
        - {port: 4999, endPort: 5006}    # requests and calls
        - {port: 5009}                   # the same, over one connection
        - {port: 6200, endPort: 6201}    # key-value store: storage, and large values
        - {port: 6450, endPort: 6453}    # key-value store: routing
        - {port: 8266}                   # HTTP, if kuberay.yaml exposes it
        - {port: 20000, endPort: 29999}  # large results of executors
    # - from:  # Prometheus
    #     - namespaceSelector:
    #         matchLabels: {kubernetes.io/metadata.name: monitoring}
    #   ports: [{port: 8080}]
