{{/* Where learners in this cluster reach the syncer and its standby. */}}
{{- define "atoll.serviceAddresses" -}}
{{ .Release.Name }}-syncer:7700{{ if .Values.standby }},{{ .Release.Name }}-standby:7700{{ end }}
{{- end }}

{{/* Where all other learners reach them. */}}
{{- define "atoll.ingressAddresses" -}}
{{- $url := printf "https://%s/%s" .Values.ingress.host .Release.Name -}}
{{ $url }}{{ if .Values.standby }},{{ $url }}-standby{{ end }}
{{- end }}
