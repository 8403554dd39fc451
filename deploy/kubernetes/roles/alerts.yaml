# Subscriptions, webhooks and senders. SDKs learn the addresses from a gateway.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tallymark-alerts
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-alerts}}
  template:
    metadata:
      labels: {app.kubernetes.io/component: tallymark-alerts}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: tallymark-alerts}}
      containers:
        - name: tallymark
          args: [run, --role, alerts]
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tallymark-alerts
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-alerts}}
