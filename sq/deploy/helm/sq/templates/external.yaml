{{- if (.Values.external).type }}
{{- include "sq.checkExternal" . }}
{{- $external := .Values.external }}
{{- $brokers := $external.brokers | default list }}
{{- $isBalanced := eq $external.type "LoadBalancer" }}
{{- /* The ordinal -1 is the bootstrap Service. */}}
{{- range $ordinal := untilStep -1 (int .Values.replicas) 1 }}
{{- $isBroker := ge $ordinal 0 }}
{{- $name := print (include "sq.name" $) ($isBroker | ternary (printf "-%d" $ordinal) "") }}
{{- $own := dict }}
{{- if and $isBroker (lt $ordinal (len $brokers)) }}
{{- $own = index $brokers $ordinal }}
{{- end }}
{{- $annotations := merge (dict) ($own.annotations | default dict) ($external.annotations | default dict) }}
{{- if and $external.domain (not $own.host) }}
{{- $annotations = merge $annotations (dict "external-dns.alpha.kubernetes.io/hostname" (print $name "." $external.domain)) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-external
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "sq.labels" $ | nindent 4 }}
  {{- with $annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $external.type }}
  externalTrafficPolicy: {{ $external.trafficPolicy | default "Cluster" }}
  {{- with $external.loadBalancerClass }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with $external.sourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with and $isBalanced $own.loadBalancerIP }}
  loadBalancerIP: {{ quote . }}
  {{- end }}
  selector:
    {{- include "sq.brokerLabels" $ | nindent 4 }}
  {{- if $isBroker }}
    statefulset.kubernetes.io/pod-name: {{ $name }}
  # A broker that is not ready may already lead partitions.
  publishNotReadyAddresses: true
  {{- end }}
  ports:
    - name: kafka
      port: {{ include "sq.externalPort" $ }}
      targetPort: external
      {{- if not $isBalanced }}
      nodePort: {{ add (include "sq.firstNodePort" $) 1 $ordinal }}
      {{- end }}
{{- end }}
{{- end }}
