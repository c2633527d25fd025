{{- include "sq.checkValues" . -}}
{{- if .Release.IsUpgrade -}}
{{- include "sq.checkImmutable" . -}}
{{- end -}}
{{- $external := (.Values.external).type | default "" -}}
{{- $name := include "sq.name" . -}}
{{- $host := printf "$(POD_NAME).%s" (include "sq.brokerDomain" .) -}}
{{- $scheme := .Values.tls.secretName | empty | ternary "HTTP" "HTTPS" -}}
{{- $secretKey := (.Values.clusterSecret).key | default "cluster-secret" -}}
{{- $previousKey := (.Values.clusterSecret).previousKey | default "" -}}
{{- $keys := list $secretKey $previousKey (.Values.auth.enabled | ternary "admin-password" "") | compact | uniq -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sq.labels" . | nindent 4 }}
  {{- with .Values.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
---
# An empty first pod creates a cluster only after all of these have answered that they have none.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-brokers
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sq.labels" . | nindent 4 }}
data:
  peers: {{ include "sq.addresses" (list . .Values.replicas 9093) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sq.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-brokers
  # No broker is ready without a majority of the voters, so they must start together.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy | default "RollingUpdate" }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels: {{- include "sq.brokerLabels" . | nindent 6 }}
  # Nothing in the template depends on `replicas`, so scaling restarts no broker.
  template:
    metadata:
      labels: {{- merge (include "sq.brokerLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "sq.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      # The preStop hook, and then the handover of leaderships and the last sync.
      terminationGracePeriodSeconds: {{ .Values.maintenance | ternary 1 (add .Values.safeToStopSeconds 60) }}
      {{- with include "sq.affinity" . | fromYaml }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if ne .Values.spread.zones "none" }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- include "sq.brokerLabels" . | nindent 14 }}
      {{- end }}
      containers:
        - name: sq
          {{- include "sq.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          command: [sleep, "2147483647"]
          {{- else }}
          command:
            {{- if $external }}
            - sh
            - -euc
            - | {{- include "sq.advertiseScript" . | replace "$" "$$" | nindent 14 }}
            - sh
            {{- end }}
            - sq
            - serve
            - --bootstrap-cluster
            - --join={{ include "sq.addresses" (list . 3 9093) }}
            - --rejoin
            - --peer-listen={{ .Values.listenHost }}:9093
            - --peer-advertise={{ $host }}:9093
            - --secret-file=/etc/sq/secrets/{{ $secretKey }}
            - --http={{ .Values.listenHost }}:9080
            {{- if $external }}
            - --set=listeners={{ include "sq.protocol" . }}://{{ .Values.listenHost }}:9092,EXTERNAL://{{ .Values.listenHost }}:9094
            - --set=listener_protocols=EXTERNAL:{{ include "sq.protocol" . }}
            {{- else }}
            - --set=listeners={{ include "sq.protocol" . }}://{{ .Values.listenHost }}:9092
            - --set=advertised_listeners={{ include "sq.protocol" . }}://{{ $host }}:9092
            {{- end }}
            {{- if .Values.auth.enabled }}
            - --set=security.authorization=true
            - --set=security.bootstrap_password_file=/etc/sq/secrets/admin-password
            {{- end }}
            {{- if .Values.tls.secretName }}
            - --set=tls.cert_file=/etc/sq/tls/tls.crt
            - --set=tls.key_file=/etc/sq/tls/tls.key
            - --set=cluster.tls.cert_file=/etc/sq/tls/tls.crt
            - --set=cluster.tls.key_file=/etc/sq/tls/tls.key
            - --set=cluster.tls.ca_file=/etc/sq/tls/ca.crt
            - --set=http.tls=true
            {{- else if .Values.auth.enabled }}
            # PLAIN would send passwords unencrypted.
            - --set=security.sasl_mechanisms=SCRAM-SHA-512,SCRAM-SHA-256
            {{- end }}
            {{- range $key, $value := pick .Values.bucket "url" "endpoint" "region" }}
            {{- if $value }}
            - {{ include "sq.literal" (printf "--set=remote.%s=%s" $key $value) }}
            {{- end }}
            {{- end }}
            {{- include "sq.configFlags" (list "" . .Values.config) | trim | nindent 12 }}
          {{- end }}
          env:
            # Below the mount point, so that --rejoin can rename it.
            - {name: SQ_DATA_DIR, value: /var/lib/sq/data}
            {{- if (.Values.journal).size }}
            # Below the mount point, because it must start empty.
            - {name: SQ_JOURNAL_DIR, value: /var/lib/sq-journal/journal}
            {{- end }}
            {{- with $previousKey }}
            - {name: SQ_CLUSTER_PREVIOUS_SECRET_FILE, value: /etc/sq/secrets/{{ . }}}
            {{- end }}
            - name: SQ_CLUSTER_INITIAL_BROKERS
              valueFrom: {configMapKeyRef: {name: {{ $name }}-brokers, key: peers}}
            {{- if not .Values.auth.enabled }}
            # The names of the Service, under which the console answers.
            - {name: SQ_HTTP_HOSTS, value: "{{ $name }},{{ $name }}.{{ .Release.Namespace }},{{ $name }}.{{ .Release.Namespace }}.svc,{{ include "sq.serviceHost" . }}"}
            {{- end }}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- with .Values.rack.label }}
            - name: SQ_CLUSTER_RACK
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ . }}']"}}
            {{- end }}
            - name: SQ_BOOTSTRAP
              value: {{ $host }}:9092
            {{- include "sq.clientEnv" . | trim | nindent 12 }}
            {{- $cloud := get (dict "az" "AZURE" "gs" "GOOGLE") (.Values.bucket.url | default "" | trunc 2) | default "AWS" }}
            {{- with .Values.bucket.secretName }}
            {{- $keys := dict "AWS" "ACCESS_KEY_ID SECRET_ACCESS_KEY" "AZURE" "STORAGE_ACCOUNT_NAME STORAGE_ACCOUNT_KEY" "GOOGLE" "SERVICE_ACCOUNT_KEY" }}
            {{- range get $keys $cloud | splitList " " }}
            {{- $key := printf "%s_%s" $cloud . }}
            - name: {{ $key }}
              valueFrom: {secretKeyRef: {name: {{ quote $.Values.bucket.secretName }}, key: {{ $key }}}}
            {{- end }}
            {{- end }}
            {{- if .Values.bucket.caSecretName }}
            - {name: {{ $cloud }}_CA_BUNDLE, value: /etc/sq/bucket/ca.crt}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: peer, containerPort: 9093}
            - {name: http, containerPort: 9080}
            {{- if $external }}
            - {name: external, containerPort: 9094}
            {{- end }}
          {{- if not .Values.maintenance }}
          # It holds up a rollout until the segments have their replicas again.
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          # It passes during recovery and while the broker waits for its peers.
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          lifecycle:
            preStop:
              exec:
                command: [sq, cluster, safe-to-stop, --ignore-permanent, --wait={{ int .Values.safeToStopSeconds }}s]
          {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/sq}
            {{- if (.Values.journal).size }}
            - {name: journal, mountPath: /var/lib/sq-journal}
            {{- end }}
            # A subPath keeps the content that the broker has read, so preStop can log in after the Secret changes.
            {{- range $keys }}
            - {name: secrets, mountPath: /etc/sq/secrets/{{ . }}, subPath: {{ . }}, readOnly: true}
            {{- end }}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /etc/sq/tls, readOnly: true}
            {{- end }}
            {{- if .Values.bucket.caSecretName }}
            - {name: bucket, mountPath: /etc/sq/bucket, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "sq.secretVolume" (list "secrets" (include "sq.secretName" .) $keys) | nindent 8 }}
        {{- if .Values.tls.secretName }}
        {{- include "sq.tlsVolume" (list . (list "tls.crt" "tls.key")) | nindent 8 }}
        {{- end }}
        {{- with .Values.bucket.caSecretName }}
        {{- include "sq.secretVolume" (list "bucket" . (list "ca.crt")) | nindent 8 }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates: {{- include "sq.claims" . | trim | nindent 4 }}
{{- if .Values.disruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sq.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "sq.brokerLabels" . | nindent 6 }}
{{- end }}
