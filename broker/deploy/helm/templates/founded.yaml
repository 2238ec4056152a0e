{{- /*
Brokers that have lost all their volumes must not form an empty cluster in place of the old one. A pod has no other
storage, so two hooks record in Kubernetes that the cluster exists: a job waits for it, and a ConfigMap follows.

A restore needs neither, because its bucket keeps empty brokers waiting. Its upgrade also must not wait for the pods.
*/}}
{{- $marker := include "corelog.marker" . }}
{{- if not (or (.Values.bucket).restore (lookup "v1" "ConfigMap" .Release.Namespace $marker)) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-founding
  labels: {{- include "corelog.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7420
        runAsGroup: 7420
        fsGroup: 7420
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: wait
          image: {{ include "corelog.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - { name: CORELOG_BROKER, value: "{{ .Release.Name }}.{{ include "corelog.domain" . }}:7420" }
          command: [sh, -c, "until corelog --cluster-key /etc/corelog/cluster.key topic list >/dev/null; do sleep 2; done"]
          resources:
            requests: { cpu: 10m, memory: 128Mi }
            limits: { cpu: 500m, memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: key, mountPath: /etc/corelog, readOnly: true }
      volumes:
        - name: key
          secret: { secretName: {{ include "corelog.keySecret" . }}, defaultMode: 288 }
---
# Like the volumes, this outlives an uninstall.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $marker }}
  labels: {{- include "corelog.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "2"
data:
  CORELOG_CLUSTER_JOIN: "true"
{{- end }}
