{{- $domain := include "corelog.domain" . }}
{{- $name := .Release.Name }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "corelog.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-brokers
  replicas: {{ .Values.replicas }}
  # The index of a pod is the number of its broker.
  ordinals: { start: 1 }
  # No broker is ready without a quorum, so the pods cannot start one after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "corelog.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "corelog.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9420"
        prometheus.io/scheme: https
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- with (.Values.bucket).serviceAccount }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The broker itself needs up to 30 s to stop.
      terminationGracePeriodSeconds: {{ add .Values.stopWaitSeconds 60 }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if .Values.oneBrokerPerNode }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "corelog.selector" . | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "corelog.selector" . | nindent 14 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7420
        runAsGroup: 7420
        fsGroup: 7420
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: corelogd
          image: {{ include "corelog.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          envFrom:
            - configMapRef: { name: {{ $name }}-brokers }
            - configMapRef: { name: {{ include "corelog.marker" . }}, optional: true }
            {{- with (.Values.bucket).secret }}
            - secretRef: { name: {{ . | quote }} }
            {{- end }}
          env:
            - name: CORELOG_CLUSTER_BROKER
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            # Kubernetes copies this label from the node, from release 1.35 on. Without it the rack is empty.
            - name: CORELOG_CLUSTER_RACK
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            {{- $settings := dict
              "CORELOG_CLUSTER_ID" (include "corelog.clusterId" .)
              "CORELOG_SECURITY_KEY" "/etc/corelog/cluster.key"
              "CORELOG_TLS_HOSTS" (printf "%s,%s.%s,%s.%s.svc,%s.%s" $name $name .Release.Namespace $name .Release.Namespace $name $domain)
              "CORELOG_SHARDS" .Values.cores
              "CORELOG_RUNTIME_IO" (ternary "io_uring" "threads" .Values.ioUring.enabled)
              "CORELOG_LOG_FORMAT" "json"
            }}
            {{- with (.Values.bucket).url }}
            {{- $_ := set $settings "CORELOG_BUCKET_URL" . }}
            {{- end }}
            {{- if (.Values.bucket).restore }}
            {{- if not (and .Values.bucket.url .Values.clusterId) }}
            {{- fail "bucket.restore needs bucket.url and a new clusterId, for example from `openssl rand -hex 16`" }}
            {{- end }}
            {{- $_ := set $settings "CORELOG_BUCKET_RESTORE" "true" }}
            {{- end }}
            {{- $pools := list }}
            {{- $ordinary := int .Values.cores }}
            {{- range $pool, $shards := .Values.pools }}
            {{- $pools = append $pools (printf "{ name = '%s', shards = %d }" $pool (int $shards)) }}
            {{- $ordinary = sub $ordinary $shards }}
            {{- end }}
            {{- if lt (int $ordinary) 1 }}
            {{- fail "pools must leave a core for the metadata and all other topics: raise cores" }}
            {{- end }}
            {{- if $pools }}
            {{- $_ := set $settings "CORELOG_POOLS" (printf "[%s]" (join ", " $pools)) }}
            {{- end }}
            {{- range $key, $value := mergeOverwrite $settings .Values.env }}
            - { name: {{ $key }}, value: {{ $value | quote }} }
            {{- end }}
          ports:
            - { name: broker, containerPort: 7420 }
            - { name: kafka, containerPort: 9092 }
            - { name: admin, containerPort: 9420 }
          resources:
            requests:
              cpu: {{ .Values.cpuRequest | default .Values.cores | quote }}
              memory: {{ .Values.memory }}
            limits:
              cpu: {{ .Values.cores | quote }}
              memory: {{ .Values.memory }}
          # A start may take long: the broker waits for its name, and recovers its logs or restores them.
          startupProbe:
            httpGet: { path: /livez, port: admin, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: {{ if (.Values.bucket).restore }}43200{{ else }}900{{ end }}
          livenessProbe:
            httpGet: { path: /livez, port: admin, scheme: HTTPS }
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: { path: /readyz, port: admin, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            # A StatefulSet begins a rollout even while another pod is down. So the pod itself waits while a quorum needs it,
            # which is exit code 1. It gives up if the answer stays unknown, or if an uninstall has removed the service.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    doubts=0
                    until answer=$(corelog --cluster-key "$CORELOG_SECURITY_KEY" cluster safe-to-stop "$CORELOG_CLUSTER_BROKER" --patience 5s 2>&1); do
                      code=$?
                      # No quorum needs a broker that has no data lane and has not joined, such as one that waits for a restore.
                      case $(ls /var/lib/corelog/lanes):$answer in 0:*"(Recovering)"*) break ;; esac
                      if [ $code = 1 ] && getent hosts {{ $name }}-brokers.{{ $domain }}; then doubts=0; else doubts=$((doubts + 1)); fi
                      [ $doubts -lt 6 ] || break
                    done
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            {{- if .Values.ioUring.enabled }}
            seccompProfile: { type: Localhost, localhostProfile: {{ .Values.ioUring.seccompProfile | quote }} }
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: data, mountPath: /var/lib/corelog }
            - { name: key, mountPath: /etc/corelog, readOnly: true }
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: key
          # 288 is the mode 0440.
          secret: { secretName: {{ include "corelog.keySecret" . }}, defaultMode: 288 }
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
