# Gateways. An SDK connects to the service, and learns the addresses of all pods there.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tallymark-gateway
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-gateway}}
  template:
    metadata:
      labels: {app.kubernetes.io/component: tallymark-gateway}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: tallymark-gateway}}
      containers:
        - name: tallymark
          args: [run, --role, ingest]
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 1Gi}
          # The service sends new connections for a moment after the pod has begun to end.
          lifecycle:
            preStop: {exec: {command: [sleep, "5"]}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tallymark-gateway
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-gateway}}
---
apiVersion: v1
kind: Service
metadata:
  name: tallymark-gateway
spec:
  selector: {app.kubernetes.io/component: tallymark-gateway}
  ports:
    - {name: sdk, port: 7001, targetPort: serving}
