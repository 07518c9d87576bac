# node-start adds the settings that differ between nodes.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: /run/secrets/ca}}
healthzBindAddress: 0.0.0.0
clusterDomain: cluster.local
failSwapOn: false
# By default, the kubelet would outrank every other task when the machine runs out of memory.
oomScoreAdj: 0
# Exit instead of writing a sysctl that node-start has not covered.
protectKernelDefaults: true
# For the node's own programs.
kubeReserved: {cpu: 100m, memory: 256Mi}
# The machine's disk triggers neither evictions nor the removal of images. No registry has the built-in ones.
evictionHard: {memory.available: 64Mi}
imageGCHighThresholdPercent: 100
