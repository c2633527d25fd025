{{- if .Values.metrics.podMonitor }}
{{- $name := include "sq.name" . }}
{{- if .Values.auth.enabled }}
# A PodMonitor takes even the user's name from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-metrics-user
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sq.labels" . | nindent 4 }}
data:
  username: {{ b64enc "prometheus" }}
---
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- merge (include "sq.labels" . | fromYaml) .Values.metrics.podMonitorLabels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "sq.brokerLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      relabelings:
        # The alert rules expect the job to be named sq.
        - {action: replace, replacement: sq, targetLabel: job}
        # A pod's address changes at every restart.
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
      {{- if .Values.auth.enabled }}
      basicAuth:
        username: {name: {{ $name }}-metrics-user, key: username}
        password: {name: {{ include "sq.secretName" . | quote }}, key: prometheus-password}
      {{- end }}
      {{- if .Values.tls.secretName }}
      {{- $ca := include "sq.ca" . | fromYaml }}
      scheme: https
      tlsConfig:
        serverName: {{ include "sq.serviceHost" $ }}
        ca:
          {{ $ca.kind }}: {name: {{ quote $ca.name }}, key: {{ quote $ca.key }}}
      {{- end }}
{{- end }}
