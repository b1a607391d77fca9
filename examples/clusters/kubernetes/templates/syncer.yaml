{{- $name := printf "%s-syncer" .Release.Name }}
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
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports:
    - {name: learners, port: 7700}
    - {name: websocket, port: 7701}
    - {name: metrics, port: 7790}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}
  replicas: 1
  podManagementPolicy: Parallel  # or a pod whose image was wrong would never be replaced
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7790"}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000}
      containers:
        - name: syncer
          image: {{ .Values.image }}
          # After the end of the run it waits, so that you can copy the model:  kubectl cp POD:/runs/main/model model
          command:
            - bash
            - -c
            - |
              atoll syncer "$@" & child=$!
              trap 'kill $child' TERM
              wait $child || wait $child || exit
              sleep infinity & child=$!
              wait $child
            - syncer
          args:
            - --run=/runs/main
            - --steps={{ int .Values.steps }}
            - --listen=0.0.0.0:7700
            {{- if .Values.ingress.host }}
            - --address=https://{{ .Values.ingress.host }}/{{ .Release.Name }}
            {{- else }}
            - --address={{ $name }}:7700
            {{- end }}
            - --metrics=0.0.0.0:7790
            {{- range .Values.syncerOptions }}
            - {{ . | quote }}
            {{- end }}
          env:
            - {name: ATOLL_CREDENTIALS, value: /access}
          ports:
            - containerPort: 7700
            - containerPort: 7701
            - containerPort: 7790
          readinessProbe:
            httpGet: {path: /readyz, port: 7790}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false}
          resources: {{ toJson .Values.syncerResources }}
          volumeMounts:
            - {name: runs, mountPath: /runs}
            - {name: access, mountPath: /access, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: access, secret: {secretName: {{ $access }}}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: runs}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.disk }}}}
