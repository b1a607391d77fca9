{{- if .Values.steps }}
{{- fail "steps is no longer a value of this chart; use syncerOptions: [--steps=N], or your program's own length" }}
{{- end }}
{{- if .Values.ticketSecret }}
  {{- if or .Values.expectedLearners .Values.syncerOptions .Values.bucket.url .Values.standby .Values.ingress.host }}
  {{- fail "ticketSecret starts no syncer; omit expectedLearners, syncerOptions, bucket, standby and ingress" }}
  {{- end }}
{{- else if not .Values.expectedLearners }}
{{- fail "set expectedLearners to start a run, or ticketSecret to join one; to upgrade, add --reuse-values" }}
{{- end }}
{{- if and .Values.standby (not .Values.bucket.url) }}
{{- fail "a standby cannot share the syncer's volume; set bucket.url" }}
{{- end }}
