{{- if not .Values.ticketSecret }}
{{- $access := printf "%s-access" .Release.Name }}
{{- $old := lookup "v1" "Secret" .Release.Namespace $access }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $access }}
type: Opaque
data:
  {{- if $old }}
  {{- toYaml $old.data | nindent 2 }}
  {{- else }}
  {{- $certificate := genSelfSignedCert "atoll" nil (list "atoll") 3650 }}
  token: {{ randAlphaNum 40 | b64enc }}
  certificate: {{ $certificate.Cert | b64enc }}
  key: {{ $certificate.Key | b64enc }}
  {{- end }}
{{- end }}
