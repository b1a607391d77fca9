{{- define "atoll.learnerPod" -}}
restartPolicy: OnFailure
subdomain: {{ .Release.Name }}-learners
terminationGracePeriodSeconds: {{ add .Values.shutdownSeconds 30 }}
{{- if .Values.lowPriority }}
priorityClassName: {{ .Release.Namespace }}-{{ .Release.Name }}-idle
{{- end }}
securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
affinity:                        # ranks on one node must share /tmp and memory, which two pods do not
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {matchLabels: {learner: {{ .learner }}}}
initContainers:
  - name: copy-workdir           # the image is read-only, but programs write beside their script
    image: {{ .Values.image }}
    command: [cp, -Rf, ., /train]
    securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false}
    resources: {{ toJson .Values.learnerResources }}
    volumeMounts:
      - {name: train, mountPath: /train}
containers:
  - name: learner
    image: {{ .Values.image }}
    workingDir: /train
    command:
      - atoll
      - run
      - --run=outputs/atoll/$(ATOLL_NAME)/$(PET_NODE_RANK)
      - --shutdown-timeout={{ int .Values.shutdownSeconds }}
      {{- range .Values.learnerOptions }}
      - {{ quote . }}
      {{- end }}
      - --
    args: {{ toStrings .Values.command | toJson }}
    env:
      {{- if .Values.ticketSecret }}
      - {name: ATOLL_JOIN, value: /access/ticket}
      {{- else }}
      - {name: ATOLL_JOIN, value: {{ include "atoll.serviceAddresses" . | quote }}}
      - {name: ATOLL_CREDENTIALS, value: /access}
      {{- end }}
      - name: ATOLL_NAME
        valueFrom: {fieldRef: {fieldPath: "metadata.labels['learner']"}}
      # Both torchrun and `atoll run` read the PET_ variables.
      - {name: PET_NNODES, value: "{{ int .Values.nodesPerLearner }}"}
      - name: PET_NODE_RANK
        valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
      - name: JOB_NAME
        valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
      - {name: PET_MASTER_ADDR, value: "$(JOB_NAME)-0.{{ .Release.Name }}-learners"}
      - {name: PET_MASTER_PORT, value: "29500"}
      - {name: HOME, value: /tmp}
      - {name: USER, value: atoll}  # PyTorch needs a name, and the image may have none for user 1000
      {{- range .Values.learnerEnv }}
      - {{ toJson . }}
      {{- end }}
    securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false}
    resources: {{ toJson .Values.learnerResources }}
    volumeMounts:
      - {name: access, mountPath: /access, readOnly: true}
      - {name: train, mountPath: /train}
      {{- if .Values.dataClaim }}
      - {name: data, mountPath: /train/data, readOnly: true}
      {{- end }}
      {{- if .Values.checkpointClaim }}
      - {name: checkpoints, mountPath: /train/outputs}
      {{- end }}
      - {name: shm, mountPath: /dev/shm}
      - {name: tmp, mountPath: /tmp}
volumes:
  - name: access
    secret:
      {{- if .Values.ticketSecret }}
      secretName: {{ .Values.ticketSecret }}
      items: [{key: ticket, path: ticket}]
      {{- else }}
      secretName: {{ .Release.Name }}-access
      items: [{key: token, path: token}, {key: certificate, path: certificate}]  # the key stays with the syncer
      {{- end }}
  - {name: train, emptyDir: {}}
  {{- with .Values.dataClaim }}
  - {name: data, persistentVolumeClaim: {claimName: {{ . }}, readOnly: true}}
  {{- end }}
  {{- with .Values.checkpointClaim }}
  - {name: checkpoints, persistentVolumeClaim: {claimName: {{ . }}}}
  {{- end }}
  - {name: shm, emptyDir: {medium: Memory}}  # as large as the pod's memory; NCCL and data loaders need over 64 MB
  - {name: tmp, emptyDir: {}}
{{- end -}}

# Gives each pod the DNS name JOB-INDEX.SERVICE, by which the nodes of a learner find their first one.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-learners
spec:
  clusterIP: None
  selector: {app: {{ .Release.Name }}-learners}
{{- range $number := until (int .Values.learners) }}
{{- $learner := printf "%s-%d" $.Release.Name $number }}
{{- $defaults := include "atoll.learnerPod" (merge (dict "learner" $learner) $) | fromYaml }}
{{- $pod := mergeOverwrite $defaults $.Values.learnerPod | toYaml }}
---
# One learner, with one index for each of its nodes.
apiVersion: batch/v1
kind: Job
metadata:
  # The pods of a job cannot change, so any change to them makes another job.
  name: {{ $learner }}-{{ print $.Chart.Version $pod | sha256sum | trunc 8 }}
spec:
  completionMode: Indexed
  completions: {{ int $.Values.nodesPerLearner }}
  parallelism: {{ int $.Values.nodesPerLearner }}
  # Preemptions count too. A podFailurePolicy could ignore them, but would never replace the pod of a silent node.
  backoffLimit: 1000000
  template:
    metadata:
      labels: {app: {{ $.Release.Name }}-learners, learner: {{ $learner }}}
    spec:
      {{- $pod | nindent 6 }}
{{- end }}
