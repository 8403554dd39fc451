# Query nodes. SDKs learn their addresses from a gateway.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tallymark-query
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-query}}
  template:
    metadata:
      labels: {app.kubernetes.io/component: tallymark-query}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: tallymark-query}}
      containers:
        - name: tallymark
          args: [run, --role, query]
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tallymark-query
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-query}}
