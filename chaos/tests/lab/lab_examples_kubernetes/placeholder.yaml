# A Node without a kubelet, and a Deployment. The controller manager creates the Pods and the scheduler binds them to the
# Node. Nothing runs them.
apiVersion: v1
kind: Node
metadata: {name: placeholder}
status:
  capacity: {cpu: "4", memory: 8Gi, pods: "110"}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: nginx}]
      tolerations: [{operator: Exists}]  # A Node without a kubelet is tainted as not ready.
