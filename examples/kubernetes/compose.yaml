# A Kubernetes cluster that stores its objects through Rialto's etcd API. See README.md for the commands.
name: kube
# With these variables, a client gives up a dead API server after 15 s instead of 45 s.
x-client: &client {HTTP2_READ_IDLE_TIMEOUT_SECONDS: 5, HTTP2_PING_TIMEOUT_SECONDS: 10}
services:
  apiserver:
    image: ${APISERVER_IMAGE:-kubernetes}
    command:
      - kube-apiserver
      - --etcd-servers=http://etcd:2379
      - --client-ca-file=/run/secrets/ca
      - --tls-cert-file=/run/secrets/certificate
      - --tls-private-key-file=/run/secrets/key
      - --service-account-key-file=/run/secrets/service-account
      - --service-account-signing-key-file=/run/secrets/service-account
      - --service-account-issuer=https://apiserver:6443
      - --service-cluster-ip-range=10.96.0.0/16
      - --authorization-mode=Node,RBAC
      - --kubelet-client-certificate=/run/secrets/kubelet-client
      - --kubelet-client-key=/run/secrets/kubelet-client
      - --kubelet-preferred-address-types=InternalIP
      - --default-unreachable-toleration-seconds=20  # By default, the pods of a dead node wait for five minutes.
    extra_hosts: ["etcd:host-gateway"]  # The peer on the task's own machine serves the etcd API.
    secrets: [ca, certificate, key, service-account, kubelet-client]
    ports: ["6443:6443"]
    healthcheck: {interval: 2s, start_period: 5m}
    x-rialto: {health: "https://:6443/readyz"}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      resources: {reservations: {memory: 512m}}
  # Kubernetes elects one active replica of each of the next two services.
  scheduler:
    image: ${SCHEDULER_IMAGE:-kubernetes}
    command: [kube-scheduler, --kubeconfig=/run/secrets/scheduler]
    environment: *client
    secrets: [scheduler]
    depends_on: {apiserver: {condition: service_healthy}}
    x-rialto: {health: "https://:10259/healthz"}
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
  controller-manager:
    image: ${CONTROLLER_MANAGER_IMAGE:-kubernetes}
    command:
      - kube-controller-manager
      - --kubeconfig=/run/secrets/controller-manager
      - --root-ca-file=/run/secrets/ca
      - --use-service-account-credentials
    environment: *client
    secrets: [ca, controller-manager]
    depends_on: {apiserver: {condition: service_healthy}}
    x-rialto: {health: "https://:10257/healthz"}
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
  node:
    image: ${NODE_IMAGE:-kubernetes-node}
    privileged: true
    environment: {<<: *client, KUBECONFIG: /run/secrets/node}
    extra_hosts: ["etcd:host-gateway"]  # The node keeps its pods away from this address.
    secrets: [ca, node]
    volumes: ["node:/var/lib"]
    tmpfs: ["/run:exec"]
    depends_on: {apiserver: {condition: service_healthy}}
    stop_grace_period: 1m  # A node drains itself when it stops.
    healthcheck: {interval: 2s, retries: 15, start_period: 5m}
    x-rialto: {health: "http://:10248/healthz"}
    deploy:
      replicas: 3
      resources: {limits: {cpus: "${NODE_CPUS:-0.5}", memory: "${NODE_MEMORY:-1g}", pids: 16384}}
volumes:
  node: {x-rialto: {per_replica: true, accept: [single_copy, backup_missing]}}
secrets:
  ca: {file: "${KUBE_CREDENTIALS}/ca.crt"}
  certificate: {file: "${KUBE_CREDENTIALS}/apiserver.crt"}
  key: {file: "${KUBE_CREDENTIALS}/apiserver.key"}
  service-account: {file: "${KUBE_CREDENTIALS}/service-account.key"}
  scheduler: {file: "${KUBE_CREDENTIALS}/scheduler.conf"}
  controller-manager: {file: "${KUBE_CREDENTIALS}/controller-manager.conf"}
  kubelet-client: {file: "${KUBE_CREDENTIALS}/kubelet-client.pem"}
  node: {file: "${KUBE_CREDENTIALS}/node.conf"}
