apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: tallymark
spec:
  selector: {matchLabels: {app.kubernetes.io/name: tallymark}}
  podMetricsEndpoints:
    - port: telemetry
      interval: 15s
      # The alert rules name the instance, and a pod's name tells more than its address.
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
