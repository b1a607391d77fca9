{{- $access := printf "%s-access" .Release.Name }}
{{- $pods := list .Chart.Version .Values.image .Values.command .Values.learnerResources .Values.lowPriority | toJson }}
# Each index is one learner. For learners of several pods use a JobSet: it restarts all pods of a learner together.
apiVersion: batch/v1
kind: Job
metadata:
  # The pods of a job cannot change, so another image or command makes another job.
  name: {{ .Release.Name }}-learners-{{ $pods | sha256sum | trunc 8 }}
spec:
  completionMode: Indexed
  completions: {{ int .Values.learners }}
  parallelism: {{ int .Values.learners }}
  backoffLimitPerIndex: 100      # one learner that keeps failing does not end the others
  podFailurePolicy:
    rules:
      - action: Ignore           # a lost or preempted node is no failure of the learner
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
  template:
    spec:
      restartPolicy: Never
      {{- if .Values.lowPriority }}
      priorityClassName: {{ .Release.Namespace }}-{{ .Release.Name }}-idle
      {{- end }}
      securityContext: {runAsNonRoot: true, runAsUser: 1000}
      containers:
        - name: learner
          image: {{ .Values.image }}
          command: [atoll, run, --run=/tmp/run, --]
          args: {{ toJson .Values.command }}
          env:
            - {name: ATOLL_JOIN, value: "{{ .Release.Name }}-syncer:7700"}
            - name: INDEX
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
            - {name: ATOLL_NAME, value: l$(INDEX)}
            - {name: ATOLL_CREDENTIALS, value: /access}
            - {name: HOME, value: /tmp}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false}
          resources: {{ toJson .Values.learnerResources }}
          volumeMounts:
            - {name: access, mountPath: /access, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: access
          secret:
            secretName: {{ $access }}
            items: [{key: token, path: token}, {key: certificate, path: certificate}]  # the key stays with the syncer
        - {name: tmp, emptyDir: {}}
