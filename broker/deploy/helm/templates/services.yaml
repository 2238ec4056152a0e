# The names of the brokers. They must resolve before the brokers are ready, since readiness needs a quorum.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-brokers
  labels: {{- include "corelog.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "corelog.selector" . | nindent 4 }}
  ports:
    - { name: broker, port: 7420 }
    - { name: kafka, port: 9092 }
    - { name: admin, port: 9420 }
---
# The first address for clients. Headless, because a client takes one address for one broker.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "corelog.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "corelog.selector" . | nindent 4 }}
  ports:
    - { name: broker, port: 7420 }
    - { name: kafka, port: 9092 }
    - { name: admin, port: 9420 }
