{{/* `helm upgrade --reuse-values` omits the defaults of values that are newer than the installed chart. The templates
therefore repeat those defaults, and put parentheses around a map that may be missing. */}}

{{- define "sq.appName" -}}
{{ .Values.nameOverride | default "sq" }}
{{- end -}}

{{/* Short enough for the suffixes that Kubernetes and the chart add. */}}
{{- define "sq.name" -}}
{{- $app := include "sq.appName" . -}}
{{- $hasApp := contains (printf "-%s-" $app) (printf "-%s-" .Release.Name) -}}
{{- $name := .Values.fullnameOverride | default (ternary .Release.Name (printf "%s-%s" .Release.Name $app) $hasApp) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,49}$" $name) -}}
{{- fail (printf "the name %s must start with a letter, have no dot, and be at most 50 characters long; change the release name or fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "sq.secretName" -}}
{{ .Values.secretName | default (include "sq.name" .) }}
{{- end -}}

{{- define "sq.releaseLabels" -}}
app.kubernetes.io/name: {{ include "sq.appName" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "sq.brokerLabels" -}}
{{ include "sq.releaseLabels" . }}
app.kubernetes.io/component: broker
{{- end -}}

{{- define "sq.labels" -}}
{{ include "sq.releaseLabels" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "sq.serviceHost" -}}
{{ include "sq.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "sq.brokerDomain" -}}
{{ include "sq.name" . }}-brokers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The addresses of the first brokers. Takes (list ROOT COUNT PORT). */}}
{{- define "sq.addresses" -}}
{{- $root := first . -}}
{{- range $ordinal := until (int (index . 1)) -}}
{{ if $ordinal }},{{ end }}{{ include "sq.name" $root }}-{{ $ordinal }}.{{ include "sq.brokerDomain" $root }}:{{ last $ }}
{{- end -}}
{{- end -}}

{{- define "sq.protocol" -}}
{{ if .Values.auth.enabled }}SASL_{{ end }}{{ if .Values.tls.secretName }}SSL{{ else }}PLAINTEXT{{ end }}
{{- end -}}

{{/* Keeps Kubernetes from expanding $(NAME) in a user's text. */}}
{{- define "sq.literal" -}}
{{ . | replace "$" "$$" | quote }}
{{- end -}}

{{/* A --set flag for each key of `config`, which Helm's own --set nests. Takes (list PREFIX ROOT MAP). */}}
{{- define "sq.configFlags" -}}
{{- $prefix := first . -}}
{{- $root := index . 1 -}}
{{- range $key, $value := last . -}}
{{- $key = print $prefix $key -}}
{{- $owned := `^(data.dir|listen|advertise|(advertised.)?listeners|http.(listen|tls)|cluster.(join|peer.listen|peer.advertise|secret.file|rack|tls..*)|tls.(cert|key).file|remote.(url|endpoint|region)|security.(authorization|bootstrap..*))$` -}}
{{- if ($root.Values.external).type -}}
{{- $owned = print $owned `|^listener.(protocols|security.protocol.map)$` -}}
{{- end -}}
{{- if ($root.Values.journal).size -}}
{{- $owned = print $owned `|^journal.dir$` -}}
{{- end -}}
{{- if kindIs "map" $value -}}
{{- include "sq.configFlags" (list (print $key ".") $root $value) -}}
{{- else if regexMatch $owned (lower $key) -}}
{{- fail (printf "config.%s is set by the chart; see values.yaml" $key) -}}
{{- else if not (kindIs "invalid" $value) }}
- {{ include "sq.literal" (printf "--set=%s=%s" $key (kindIs "string" $value | ternary $value (toJson $value))) }}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* What the brokers' and the Jobs' pods have in common. */}}
{{- define "sq.pod" -}}
automountServiceAccountToken: false
{{- /* A Service named sq would set SQ_PORT and others, and sq reads SQ_* as settings. */}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "sq.container" -}}
{{- if .Values.image.digest -}}
image: {{ printf "%s@%s" .Values.image.repository .Values.image.digest | quote }}
{{- else -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- end }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end -}}

{{/* Makes every `sq` command in the container connect as the administrator. */}}
{{- define "sq.clientEnv" -}}
{{- if .Values.auth.enabled }}
- {name: SQ_CLIENT_SASL_USERNAME, value: admin}
- {name: SQ_CLIENT_SASL_PASSWORD_FILE, value: /etc/sq/secrets/admin-password}
{{- end }}
{{- if .Values.tls.secretName }}
- {name: SQ_CLIENT_TLS_CA, value: /etc/sq/tls/ca.crt}
{{- end }}
{{- end -}}

{{/* Naming the keys makes a pod wait, with an event, for one that is missing. Takes (list VOLUME SECRET KEYS). */}}
{{- define "sq.secretVolume" -}}
- name: {{ first . }}
  secret:
    secretName: {{ index . 1 | quote }}
    defaultMode: 288 # 0440
    items:
      {{- range last . }}
      - {key: {{ quote . }}, path: {{ quote . }}}
      {{- end }}
{{- end -}}

{{/* The kind, name and key of the object that has the CA's certificate. */}}
{{- define "sq.ca" -}}
kind: {{ if .Values.tls.caConfigMapName }}configMap{{ else }}secret{{ end }}
name: {{ coalesce .Values.tls.caConfigMapName .Values.tls.caSecretName .Values.tls.secretName | quote }}
key: {{ .Values.tls.caKey | default "ca.crt" | quote }}
{{- end -}}

{{/* A volume with ca.crt, and with these keys of the TLS Secret. Takes (list ROOT KEYS). */}}
{{- define "sq.tlsVolume" -}}
{{- $ca := include "sq.ca" (first .) | fromYaml -}}
- name: tls
  projected:
    defaultMode: 288 # 0440
    sources:
      - {{ $ca.kind }}:
          name: {{ quote $ca.name }}
          items: [{key: {{ quote $ca.key }}, path: ca.crt}]
      {{- with last . }}
      - secret:
          name: {{ (first $).Values.tls.secretName | quote }}
          items:
            {{- range . }}
            - {key: {{ . }}, path: {{ . }}}
            {{- end }}
      {{- end }}
{{- end -}}

{{/* The value `affinity`, with the term of spread.nodes added. */}}
{{- define "sq.affinity" -}}
{{- $affinity := .Values.affinity | default dict | deepCopy -}}
{{- if has .Values.spread.nodes (list "required" "preferred") -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "sq.brokerLabels" . | fromYaml)) -}}
{{- if eq .Values.spread.nodes "preferred" -}}
{{- $term = dict "weight" 100 "podAffinityTerm" $term -}}
{{- end -}}
{{- $anti := $affinity.podAntiAffinity | default dict -}}
{{- $key := print .Values.spread.nodes "DuringSchedulingIgnoredDuringExecution" -}}
{{- $_ := set $affinity "podAntiAffinity" (set $anti $key (append (get $anti $key | default list) $term)) -}}
{{- end -}}
{{- toYaml $affinity -}}
{{- end -}}

{{/* These are immutable, so unchanged values must always give the same result. */}}
{{- define "sq.claims" -}}
{{- range $name, $volume := dict "data" .Values.storage "journal" (.Values.journal | default dict) }}
{{- if $volume.size }}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    name: {{ $name }}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with $volume.className }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources:
      requests:
        storage: {{ $volume.size }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "sq.checkValues" -}}
{{- $tls := .Values.tls -}}
{{- if and (not $tls.secretName) (or $tls.caSecretName $tls.caConfigMapName) -}}
{{- fail "the other tls values need tls.secretName" -}}
{{- end -}}
{{- if and $tls.caSecretName $tls.caConfigMapName -}}
{{- fail "set only one of tls.caSecretName and tls.caConfigMapName" -}}
{{- end -}}
{{- if and (.Values.journal).className (not (.Values.journal).size) -}}
{{- fail "journal.className needs journal.size" -}}
{{- end -}}
{{- $volumes := list "data" "journal" "secrets" "tls" "bucket" -}}
{{- range .Values.extraVolumes -}}
{{- if has .name $volumes -}}
{{- fail (printf "extraVolumes: the name %s is already in use" .name) -}}
{{- end -}}
{{- $volumes = append $volumes .name -}}
{{- end -}}
{{- range .Values.extraVolumeMounts -}}
{{- if not (has .name $volumes) -}}
{{- fail (printf "extraVolumeMounts: %s is not in extraVolumes" .name) -}}
{{- end -}}
{{- end -}}
{{- $bucket := .Values.bucket -}}
{{- if and (not $bucket.url) (or $bucket.endpoint $bucket.region $bucket.secretName $bucket.caSecretName) -}}
{{- fail "the other bucket values need bucket.url" -}}
{{- end -}}
{{- if and .Values.auth.users (not .Values.auth.enabled) -}}
{{- fail "auth.users needs auth.enabled" -}}
{{- end -}}
{{- range .Values.auth.users -}}
{{- if eq .name "admin" -}}
{{- fail "auth.users must not list admin, which always exists" -}}
{{- end -}}
{{- end -}}
{{- $topics := list -}}
{{- range .Values.topics -}}
{{- if has .name $topics -}}
{{- fail (printf "topics lists %s twice" .name) -}}
{{- end -}}
{{- $topics = append $topics .name -}}
{{- end -}}
{{- if and .Values.metrics.podMonitor (not .Values.metrics.enabled) -}}
{{- fail "metrics.podMonitor needs metrics.enabled" -}}
{{- end -}}
{{- end -}}
