# Stores: the only role with data. An upgrade replaces one store at a time, each when the previous store is ready.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tallymark-store
spec:
  replicas: 3
  serviceName: tallymark-store
  # A store is ready only with a majority, so all stores start together.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-store}}
  template:
    metadata:
      labels: {app.kubernetes.io/component: tallymark-store}
    spec:
      # Two of these pods on one node would lose their majority with that node.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/component: tallymark-store}}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: tallymark-store}}
      containers:
        - name: tallymark
          args: [run, --role, store]
          env:
            # Empty where Kubernetes doesn't copy the node's zone to its pods.
            - name: TALLYMARK_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          # A store takes half of its limit for its state: see docs/guides/size-a-server.md.
          # Without a limit on the processor no lease is throttled away.
          resources:
            requests: {cpu: "1", memory: 4Gi}
            limits: {memory: 4Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tallymark}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 50Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tallymark-store
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-store}}
---
apiVersion: v1
kind: Service
metadata:
  name: tallymark-store
spec:
  clusterIP: None
  selector: {app.kubernetes.io/component: tallymark-store}
