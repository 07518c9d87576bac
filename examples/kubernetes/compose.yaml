# A Kubernetes control plane that stores its objects through Rialto's etcd API. See README.md for the commands.
name: kube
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
    extra_hosts: ["etcd:host-gateway"]  # The peer on the task's own machine serves the etcd API.
    secrets: [ca, certificate, key, service-account]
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
    secrets: [ca, controller-manager]
    depends_on: {apiserver: {condition: service_healthy}}
    x-rialto: {health: "https://:10257/healthz"}
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
secrets:
  ca: {file: "${KUBE_CREDENTIALS}/ca.crt"}
  certificate: {file: "${KUBE_CREDENTIALS}/apiserver.crt"}
  key: {file: "${KUBE_CREDENTIALS}/apiserver.key"}
  service-account: {file: "${KUBE_CREDENTIALS}/service-account.key"}
  scheduler: {file: "${KUBE_CREDENTIALS}/scheduler.conf"}
  controller-manager: {file: "${KUBE_CREDENTIALS}/controller-manager.conf"}
