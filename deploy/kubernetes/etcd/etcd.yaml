# Three members of etcd for Tallymark alone. etcd asks for no password, so the network policy is its protection.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tallymark-etcd
spec:
  replicas: 3
  serviceName: tallymark-etcd
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-etcd}}
  template:
    metadata:
      labels: {app.kubernetes.io/component: tallymark-etcd}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Two of these pods on one node would lose their majority with that node.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/component: tallymark-etcd}}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: tallymark-etcd}}
      containers:
        - name: etcd
          image: quay.io/coreos/etcd:v3.6.16
          command: [etcd]
          # Exists only while a member with an empty volume joins: see docs/reference/kubernetes.md.
          envFrom:
            - configMapRef: {name: tallymark-etcd-joining, optional: true}
          env:
            - {name: ETCD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ETCD_DATA_DIR, value: /var/lib/etcd/data}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(ETCD_NAME).tallymark-etcd:2380"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(ETCD_NAME).tallymark-etcd:2379"}
            - name: ETCD_INITIAL_CLUSTER
              value: "tallymark-etcd-0=http://tallymark-etcd-0.tallymark-etcd:2380,\
                tallymark-etcd-1=http://tallymark-etcd-1.tallymark-etcd:2380,\
                tallymark-etcd-2=http://tallymark-etcd-2.tallymark-etcd:2380"
            - {name: ETCD_INITIAL_CLUSTER_TOKEN, value: tallymark}
            # Without compaction the database reaches its quota, and no store can lead: see docs/reference/deployment.md.
            - {name: ETCD_AUTO_COMPACTION_MODE, value: periodic}
            - {name: ETCD_AUTO_COMPACTION_RETENTION, value: 1h}
            - {name: ETCD_QUOTA_BACKEND_BYTES, value: "2147483648"}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          # The liveness probe asks this member alone. The readiness probe needs a majority.
          livenessProbe:
            httpGet: {path: "/health?serializable=true&exclude=NOSPACE", port: client}
            initialDelaySeconds: 60
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: "/health?exclude=NOSPACE", port: client}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          resources:
            requests: {cpu: 250m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 8Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tallymark-etcd
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: tallymark-etcd}}
---
apiVersion: v1
kind: Service
metadata:
  name: tallymark-etcd
spec:
  clusterIP: None
  # The members find each other by name before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/component: tallymark-etcd}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tallymark-etcd
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: tallymark-etcd}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: tallymark}}
      ports: [{port: client}]
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/component: tallymark-etcd}}
      ports: [{port: client}, {port: peer}]
