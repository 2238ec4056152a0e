{{- $name := .Release.Name }}
{{- $brokers := list }}
{{- range $number := untilStep 1 (int (add1 .Values.replicas)) 1 }}
{{- $brokers = append $brokers (printf "%d@%s-%d.%s-brokers.%s:7420" $number $name $number $name (include "corelog.domain" $)) }}
{{- end -}}
# A pod reads this list only at its start. So a change of `replicas` restarts no running broker.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-brokers
  labels: {{- include "corelog.labels" . | nindent 4 }}
data:
  CORELOG_CLUSTER_BROKERS: {{ join "," $brokers | quote }}
