apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - store.yaml
  - gateway.yaml
  - query.yaml
  - alerts.yaml
  - api.yaml
  - network.yaml
patches:
  - path: pod.yaml
    target: {kind: Deployment|StatefulSet}
# The map's name has a hash of the settings, so a changed setting restarts the pods one by one.
configMapGenerator:
  - name: tallymark
    literals:
      - TALLYMARK_COORDINATOR=etcd://tallymark-etcd-0.tallymark-etcd:2379,tallymark-etcd-1.tallymark-etcd:2379,tallymark-etcd-2.tallymark-etcd:2379
      - TALLYMARK_PARTITION_COUNT=12
      - TALLYMARK_REPLICATION_FACTOR=3
      - TALLYMARK_API_HOSTS=
