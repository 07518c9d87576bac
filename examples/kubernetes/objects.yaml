# Web servers that answer with the names of their pod and node, and a Service in front of them.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - name: web
          image: localhost/demo:1
          command: [catatonit, --, sh, -c, 'echo "$HOSTNAME on $NODE" | tee /tmp/index.html; exec httpd -f -h /tmp']
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          readinessProbe: {httpGet: {port: 80}, periodSeconds: 2, timeoutSeconds: 5}
          resources: {requests: {cpu: 50m}, limits: {memory: 64Mi}}
      topologySpreadConstraints:
        - topologyKey: rialto/machine
          labelSelector: {matchLabels: {app: web}}
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor  # A dead machine does not count.
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80}]
