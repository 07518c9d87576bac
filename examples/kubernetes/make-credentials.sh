#!/usr/bin/env bash
# Writes the keys, certificates and kubeconfig files of the cluster into a new directory. Needs openssl.
set -euo pipefail

(($# == 1)) || { echo "usage: $0 DIR" >&2; exit 2; }
umask 077
mkdir "$1"
cd "$1"

# Writes NAME.key and NAME.crt. Usage: certificate NAME SUBJECT [OPTION...]
certificate() {
  openssl ecparam -name prime256v1 -genkey -noout -out "$1.key"
  openssl req -x509 -days 365 -key "$1.key" -out "$1.crt" -subj "$2" "${@:3}"
}

# Like `certificate`, but the CA signs it.
signed() {
  certificate "$@" -CA ca.crt -CAkey ca.key -addext basicConstraints=critical,CA:FALSE
}

# Writes NAME.conf with a client certificate. Kubernetes derives the user and groups from its subject.
# Usage: kubeconfig NAME SUBJECT HOST
kubeconfig() {
  signed "$1" "$2" -addext extendedKeyUsage=clientAuth
  cat >"$1.conf" <<END
apiVersion: v1
kind: Config
current-context: kube
contexts: [{name: kube, context: {cluster: kube, user: $1}}]
clusters:
  - name: kube
    cluster:
      server: https://$3:6443
      tls-server-name: apiserver
      certificate-authority-data: $(base64 -w0 ca.crt)
users:
  - name: $1
    user:
      client-certificate-data: $(base64 -w0 "$1.crt")
      client-key-data: $(base64 -w0 "$1.key")
END
  rm "$1.crt" "$1.key"
}

certificate ca /CN=kubernetes-ca
# Pods know the API servers by the address and the names of the Service `kubernetes`.
names=DNS:apiserver,IP:10.96.0.1$(printf ,DNS:%s kubernetes{,.default{,.svc{,.cluster.local}}})
signed apiserver /CN=apiserver -addext "subjectAltName=$names" -addext extendedKeyUsage=serverAuth
signed kubelet-client /O=system:masters/CN=apiserver -addext extendedKeyUsage=clientAuth
cat kubelet-client.{crt,key} >kubelet-client.pem
rm kubelet-client.{crt,key}
openssl ecparam -name prime256v1 -genkey -noout -out service-account.key
kubeconfig admin /O=system:masters/CN=admin 127.0.0.1
kubeconfig scheduler /CN=system:kube-scheduler apiserver
kubeconfig controller-manager /CN=system:kube-controller-manager apiserver
# Fewer rights would protect nothing, because a node's task can change every object through the etcd API.
kubeconfig node /O=system:masters/CN=node apiserver
