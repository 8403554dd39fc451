# The common part of all roles' pods. kustomization.yaml merges this patch into each workload.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: every-role
spec:
  # The next pod is replaced after this time, in which all nodes and SDKs learn the new pod's address.
  minReadySeconds: 10
  template:
    metadata:
      labels: {app.kubernetes.io/name: tallymark}
      annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp}
    spec:
      # At SIGTERM a store hands its leaderships over, and every role answers its open requests.
      terminationGracePeriodSeconds: 40
      # Kubernetes would set a variable TALLYMARK_… for each service, and a role reads such variables as settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: tallymark
          image: tallymark
          envFrom:
            - configMapRef: {name: tallymark}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: TALLYMARK_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # Nodes and SDKs learn a new address from etcd at once. A name would stay in DNS caches.
            - {name: TALLYMARK_ADVERTISE, value: "$(POD_IP):7001"}
            - {name: TALLYMARK_GRPC, value: "0.0.0.0:9101"}
            - {name: TALLYMARK_CLUSTER_SECRET_FILE, value: /run/secrets/tallymark/cluster-secret}
            - {name: TALLYMARK_ADMIN_KEY_FILE, value: /run/secrets/tallymark/admin-key}
          ports:
            - {name: serving, containerPort: 7001}
            - {name: telemetry, containerPort: 9100}
            - {name: grpc, containerPort: 9101}
          # The gRPC port opens last. A store may take an hour to recover its log before the liveness probe begins.
          startupProbe:
            tcpSocket: {port: grpc}
            periodSeconds: 2
            failureThreshold: 1800
          # Fails only for a stuck process or a failed log. A restart doesn't bring etcd or a leader back.
          livenessProbe:
            httpGet: {path: /healthz, port: telemetry}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A store is ready when all its copies have caught up.
          readinessProbe:
            httpGet: {path: /readyz, port: telemetry}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/tallymark, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: tallymark, defaultMode: 288} # r--r-----
        - name: tmp
          emptyDir: {}
