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
  {{- if not .Values.bucket.url }}
  clusterIP: None
  publishNotReadyAddresses: true
  {{- end }}
  selector: {app: {{ $name }}}
  ports:
    - {name: learners, port: 7700}
    - {name: websocket, port: 7701}
    - {name: metrics, port: 7790}
---
apiVersion: apps/v1
# Kubernetes does not replace the pod of a StatefulSet whose node is silent. A run in a bucket needs no volume.
kind: {{ if .Values.bucket.url }}Deployment{{ else }}StatefulSet{{ end }}
metadata:
  name: {{ $name }}
spec:
  replicas: 1
  {{- if .Values.bucket.url }}
  strategy: {type: Recreate}
  {{- else }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel  # or a pod whose image was wrong would never be replaced
  {{- end }}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7790"}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000}
      {{- if .Values.bucket.url }}
      tolerations:               # by default, the pod of a lost node is replaced only after five minutes
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
      {{- end }}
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
            - --run={{ .Values.bucket.url | default "/runs/main" }}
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
            - {name: XDG_STATE_HOME, value: /runs}
          {{- with .Values.bucket.secret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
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
  {{- if .Values.bucket.url }}
        - {name: runs, emptyDir: {}}
  {{- else }}
  volumeClaimTemplates:
    - metadata: {name: runs}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.disk }}}}
  {{- end }}
