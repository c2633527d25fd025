{{- /*
The `check` Job refuses an upgrade while a broker is down. A rollback skips it, since it usually undoes the cause.

Scaling down has three steps:

1. The `drain` Job empties the surplus brokers. If it fails, Helm changes nothing.
2. Helm shrinks the StatefulSet.
3. The `finish` Job decommissions them once they have stopped, and the old ids of replaced volumes.

Both name the brokers to keep, because a rollback runs the hooks that were rendered for the old revision.
*/ -}}

{{- /* Runs commands one after the other. Each step has the arguments of `program`, which is sq by default. */ -}}
{{- define "sq.job" -}}
{{- $root := .root -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "sq.name" $root }}-{{ .name }}
  namespace: {{ $root.Release.Namespace | quote }}
  labels: {{- include "sq.labels" $root | nindent 4 }}
  annotations:
    helm.sh/hook: {{ .events }}
    helm.sh/hook-weight: {{ quote .weight }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: {{ .retries }}
  # Also ends a pod that waits for a missing key of the Secret.
  activeDeadlineSeconds: {{ add $root.Values.hooks.timeoutSeconds 60 }}
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      {{- $labels := set (include "sq.releaseLabels" $root | fromYaml) "app.kubernetes.io/component" "hook" }}
      labels: {{- merge $labels ($root.Values.hooks.podLabels | default dict) | toYaml | nindent 8 }}
      {{- with $root.Values.hooks.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "sq.pod" $root | nindent 6 }}
      {{- with ($root.Values.affinity).nodeAffinity }}
      affinity:
        nodeAffinity: {{- toYaml . | nindent 10 }}
      {{- end }}
      restartPolicy: Never
      {{- range $index, $step := .steps }}
      {{- if eq (add1 $index) (len $.steps) }}
      containers:
      {{- else if eq $index 0 }}
      initContainers:
      {{- end }}
        - name: step-{{ add1 $index }}
          {{- include "sq.container" $root | nindent 10 }}
          command:
            - {{ $.program | default "sq" }}
            {{- range $step }}
            - {{ include "sq.literal" . }}
            {{- end }}
          env:
            - name: SQ_BOOTSTRAP
              value: {{ include "sq.addresses" (list $root (min 3 $root.Values.replicas) 9092) }}
            {{- include "sq.clientEnv" $root | trim | nindent 12 }}
            {{- range $name, $value := $.env }}
            - {name: {{ $name }}, value: {{ quote $value }}}
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            {{- if $root.Values.auth.enabled }}
            - {name: secrets, mountPath: /etc/sq/secrets, readOnly: true}
            {{- end }}
            {{- if $root.Values.tls.secretName }}
            - {name: tls, mountPath: /etc/sq/tls, readOnly: true}
            {{- end }}
      {{- end }}
      volumes:
        {{- if $root.Values.auth.enabled }}
        {{- include "sq.secretVolume" (list "secrets" (include "sq.secretName" $root) (uniq .keys)) | nindent 8 }}
        {{- end }}
        {{- if $root.Values.tls.secretName }}
        {{- include "sq.tlsVolume" (list $root list) | nindent 8 }}
        {{- end }}
{{- end -}}

{{- if not .Values.maintenance }}
{{- $peers := include "sq.addresses" (list . .Values.replicas 9093) }}
{{- $keep := printf "--keep=%s" $peers }}
{{- $resize := list "cluster" "resize" $keep (printf "--wait=%ds" (int .Values.hooks.timeoutSeconds)) }}
{{- $job := dict "root" . "keys" (list "admin-password") "weight" 1 }}

{{- if not (or .Values.hooks.skipCheck (eq (toString .Values.updateStrategy) "OnDelete")) }}
{{- $env := dict "KEEP" $peers "WAIT_SECONDS" (int .Values.safeToStopSeconds) }}
{{- /* A tool that uses `helm template` runs pre-upgrade hooks before the installation too. */}}
{{- if .Release.IsInstall }}
{{- $_ := set $env "BROKERS_SERVICE" (printf "%s:9092" (include "sq.brokerDomain" .)) }}
{{- end }}
{{- $check := dict "program" "sh" "steps" (list (list "-uc" (.Files.Get "files/check.sh" | replace "\r" ""))) "env" $env }}
---
{{ include "sq.job" (merge (dict "name" "check" "events" "pre-upgrade" "weight" -1 "retries" 0) $check $job) }}
{{- end }}

{{- if .Values.hooks.drain }}
{{- /* An upgrade that removes no pod must work while the cluster is down, since it may be the fix. */}}
{{- $events := "pre-upgrade,pre-rollback" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "sq.name" .) }}
{{- if le (int .spec.replicas) (int $.Values.replicas) }}
{{- $events = "pre-rollback" }}
{{- end }}
{{- end }}
---
{{ include "sq.job" (merge (dict "name" "drain" "events" $events "retries" 0 "steps" (list $resize)) $job) }}
{{- end }}

{{- $steps := list (append $resize "--decommission") }}
---
{{ include "sq.job" (merge (dict "name" "finish" "events" "post-upgrade,post-rollback" "retries" 2 "steps" $steps) $job) }}

{{- $users := .Values.auth.users }}
{{- if and .Values.metrics.enabled .Values.auth.enabled }}
{{- $describe := list "--operation=describe" "--cluster" "--topic=*" "--group=*" }}
{{- $users = append $users (dict "name" "prometheus" "acls" (list $describe)) }}
{{- end }}
{{- $steps = list }}
{{- $keys := $job.keys }}
{{- range $user := $users }}
{{- $key := printf "%s-password" $user.name }}
{{- $keys = append $keys $key }}
{{- $steps = append $steps (list "user" "add" $user.name (printf "--password-file=/etc/sq/secrets/%s" $key)) }}
{{- range $user.acls }}
{{- $steps = append $steps (concat (list "acl" "add" (printf "--allow-principal=User:%s" $user.name)) .) }}
{{- end }}
{{- end }}
{{- if $steps }}
{{- /* It runs before `finish`, which may wait for long. Its retries wait for the brokers to start. */}}
{{- $events := "post-install,post-upgrade,post-rollback" }}
---
{{ include "sq.job" (dict "root" . "name" "users" "events" $events "weight" 0 "retries" 8 "steps" $steps "keys" $keys) }}
{{- end }}

{{- $step := list "-uc" (.Files.Get "files/topics.sh" | replace "\r" "") "topics" }}
{{- range .Values.topics }}
{{- $lines := list .name (.partitions | default "default" | toString) }}
{{- with .replicationFactor }}
{{- $lines = append $lines (printf "--replication-factor=%d" (int .)) }}
{{- end }}
{{- range $key, $value := .config }}
{{- $lines = append $lines (printf "--config=%s=%s" $key (kindIs "string" $value | ternary $value (toJson $value))) }}
{{- end }}
{{- $step = append $step (join "\n" $lines) }}
{{- end }}
{{- if .Values.topics }}
{{- /* It runs last, so that a refused topic holds up no other Job. A rollback skips it: older values may keep less. */}}
{{- $topics := dict "name" "topics" "events" "post-install,post-upgrade" "weight" 2 "program" "sh" "steps" (list $step) }}
---
{{ include "sq.job" (merge (set $topics "retries" (.Release.IsInstall | ternary 8 2)) $job) }}
{{- end }}
{{- end }}
