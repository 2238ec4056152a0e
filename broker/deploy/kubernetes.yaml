# Three brokers on three nodes. README.md lists what the nodes need.
apiVersion: v1
kind: ConfigMap
metadata:
  name: corelog
data:
  corelogd.toml: |
    # As many as the container requests cores.
    shards = 2
    log_format = "json"

    [security]
    key = "/etc/corelog-key/cluster.key"

    [tls]
    # Kafka clients verify the name of their first address too.
    hosts = ["corelog"]

    [cluster]
    # Kafka clients are told these names too, with port 9092.
    brokers = [
      "1@corelog-1.corelog-brokers:7420",
      "2@corelog-2.corelog-brokers:7420",
      "3@corelog-3.corelog-brokers:7420",
    ]
---
# The names of the brokers. They must resolve before the brokers are ready, since readiness needs a quorum.
apiVersion: v1
kind: Service
metadata:
  name: corelog-brokers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: corelog }
  ports:
    - { name: broker, port: 7420 }
    - { name: kafka, port: 9092 }
    - { name: admin, port: 9420 }
---
# The first address for clients. Headless, because a client takes one address for one broker.
apiVersion: v1
kind: Service
metadata:
  name: corelog
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: corelog }
  ports:
    - { name: broker, port: 7420 }
    - { name: kafka, port: 9092 }
---
# A second barrier beside the login: only pods of this namespace may connect. Add the namespace of Prometheus for port 9420.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: corelog
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: corelog }
  ingress:
    - from:
        - podSelector: {}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: corelog
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: corelog }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: corelog
spec:
  serviceName: corelog-brokers
  replicas: 3
  # The index of a pod is the number of its broker.
  ordinals: { start: 1 }
  # The first start waits for all three brokers.
  podManagementPolicy: Parallel
  # Time for a restarted broker to catch up before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels: { app.kubernetes.io/name: corelog }
  template:
    metadata:
      labels: { app.kubernetes.io/name: corelog }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9420"
        prometheus.io/scheme: https
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: corelog }
      securityContext:
        runAsNonRoot: true
        fsGroup: 7420
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: corelogd
          image: corelog:0.3.0
          args: [--config, /etc/corelog/corelogd.toml]
          env:
            - name: CORELOG_CLUSTER_ID
              valueFrom:
                configMapKeyRef: { name: corelog-cluster, key: id }
            - name: CORELOG_CLUSTER_BROKER
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
          ports:
            - { name: broker, containerPort: 7420 }
            - { name: kafka, containerPort: 9092 }
            - { name: admin, containerPort: 9420 }
          # Whole cores with equal limits: the static CPU manager then gives the pod cores of its own.
          resources:
            requests: { cpu: "2", memory: 2Gi }
            limits: { cpu: "2", memory: 2Gi }
          livenessProbe:
            httpGet: { path: /livez, port: admin, scheme: HTTPS }
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: admin, scheme: HTTPS }
            periodSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: Localhost, localhostProfile: corelog.json }
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: data, mountPath: /var/lib/corelog }
            - { name: settings, mountPath: /etc/corelog, readOnly: true }
            - { name: key, mountPath: /etc/corelog-key, readOnly: true }
      volumes:
        - name: settings
          configMap: { name: corelog }
        - name: key
          # 288 is the mode 0440.
          secret: { secretName: corelog-key, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 100Gi }
