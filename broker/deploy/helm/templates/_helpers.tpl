{{- define "corelog.selector" -}}
app.kubernetes.io/name: corelog
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "corelog.labels" -}}
{{ include "corelog.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The end of a service's full name. Clients of all namespaces can resolve such a name. */}}
{{- define "corelog.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "corelog.keySecret" -}}
{{ .Values.keySecret | default (printf "%s-key" .Release.Name) }}
{{- end }}
