{{- if .Values.lowPriority }}
# Any ordinary pod may take a learner's place. The learner comes back when there is room again.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ .Release.Namespace }}-{{ .Release.Name }}-idle
value: -100
preemptionPolicy: Never
description: Learners of Atoll that use only spare capacity.
{{- end }}
