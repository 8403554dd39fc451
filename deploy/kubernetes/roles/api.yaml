# The HTTP API and the screens. Point an ingress at the service.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tallymark-api
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-api}}
  template:
    metadata:
      labels: {app.kubernetes.io/component: tallymark-api}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: tallymark-api}}
      containers:
        - name: tallymark
          args: [run, --role, api]
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: SERVICE, value: tallymark-api.$(NAMESPACE)}
            # The service's names, and the names of the setting.
            - name: TALLYMARK_API_HOSTS
              value: tallymark-api,$(SERVICE),$(SERVICE).svc,$(SERVICE).svc.cluster.local,$(TALLYMARK_API_HOSTS)
          # The service sends new connections for a moment after the pod has begun to end.
          lifecycle:
            preStop: {exec: {command: [sleep, "5"]}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tallymark-api
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-api}}
---
apiVersion: v1
kind: Service
metadata:
  name: tallymark-api
spec:
  selector: {app.kubernetes.io/component: tallymark-api}
  ports:
    - {name: http, port: 7080, targetPort: serving}
