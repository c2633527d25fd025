{{- $name := include "sq.name" . -}}
# The address that clients bootstrap from.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sq.labels" . | nindent 4 }}
spec:
  selector: {{- include "sq.brokerLabels" . | nindent 4 }}
  ports:
    - {name: kafka, port: 9092, targetPort: kafka}
    - {name: http, port: 9080, targetPort: http}
---
# Gives each broker its name. One that is not ready already serves peers and clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-brokers
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sq.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "sq.brokerLabels" . | nindent 4 }}
  ports:
    - {name: kafka, port: 9092, targetPort: kafka}
    - {name: peer, port: 9093, targetPort: peer}
    - {name: http, port: 9080, targetPort: http}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sq.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "sq.brokerLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9093}]
      from:
        - podSelector:
            matchLabels: {{- include "sq.brokerLabels" . | nindent 14 }}
    - ports: [{port: 9092}, {port: 9080}]
      {{- with .Values.networkPolicy.clients }}
      from:
        - podSelector:
            matchLabels: {{- include "sq.releaseLabels" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- if (.Values.external).type }}
    - ports: [{port: 9094}]
      {{- with .Values.networkPolicy.externalClients }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
{{- end }}
