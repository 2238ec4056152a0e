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

{{- define "corelog.clusterId" -}}
{{ .Values.clusterId | default (printf "%s/%s" .Release.Namespace .Release.Name | sha256sum | trunc 32) }}
{{- end }}

{{/* The ConfigMap that exists once this cluster does. A new cluster id has none yet. */}}
{{- define "corelog.marker" -}}
{{ .Release.Name }}-founded-{{ include "corelog.clusterId" . | sha256sum | trunc 8 }}
{{- end }}

{{- define "corelog.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}
