{{- if .Values.ingress.host }}
# Lets learners outside the cluster join, inside WebSocket. The controller sees neither tickets nor the model.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}-syncer
  annotations: {{ toJson .Values.ingress.annotations }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  tls:
    - hosts: [{{ .Values.ingress.host | quote }}]
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  rules:
    - host: {{ .Values.ingress.host | quote }}
      http:
        paths:
          - path: /{{ .Release.Name }}
            pathType: Prefix
            backend:
              service: {name: {{ .Release.Name }}-syncer, port: {name: websocket}}
          {{- if .Values.standby }}
          - path: /{{ .Release.Name }}-standby
            pathType: Prefix
            backend:
              service: {name: {{ .Release.Name }}-standby, port: {name: websocket}}
          {{- end }}
{{- end }}
