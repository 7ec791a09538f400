{{- if .Values.monitoring.enabled }}
{{ .Files.Get "files/monitoring.yaml" }}
{{- end }}
