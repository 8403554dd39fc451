# The policies limit incoming connections. Outgoing ones stay open, for etcd, webhooks, senders and buckets.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tallymark-nodes
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: tallymark}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: tallymark}}
      ports: [{port: serving}]
    - from:
        - namespaceSelector: {matchLabels: {tallymark-monitoring: "true"}}
      ports: [{port: telemetry}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tallymark-applications
spec:
  podSelector:
    matchExpressions:
      - key: app.kubernetes.io/component
        operator: In
        values: [tallymark-gateway, tallymark-query, tallymark-alerts, tallymark-api]
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {tallymark-client: "true"}}
      ports: [{port: serving}]
