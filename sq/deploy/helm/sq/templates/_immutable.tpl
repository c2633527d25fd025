{{/* The bytes of a quantity. Kubernetes stores 1024Mi as 1Gi, so the texts cannot be compared. */}}
{{- define "sq.bytes" -}}
{{- $units := dict "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 -}}
{{- $number := regexFind "^[0-9.]+" . -}}
{{ mulf $number (get $units (trimPrefix $number .)) | ceil | int64 }}
{{- end -}}

{{- define "sq.claimSummary" -}}
{{- range . }}
{{ .metadata.name }} {{ .spec.storageClassName | default "" }} {{ include "sq.bytes" (toString .spec.resources.requests.storage) }}
{{- end }}
{{- end -}}

{{/* Refuses a change that a StatefulSet cannot follow, before Helm runs a hook or changes another object. */}}
{{- define "sq.checkImmutable" -}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
{{- $labels := .metadata.labels | default dict -}}
{{- $isOwnChart := regexMatch (printf `^%s-[0-9]+\.` $.Chart.Name) (get $labels "helm.sh/chart") -}}
{{- if and $isOwnChart (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) -}}
{{- if or (ne .metadata.name (include "sq.name" $)) (ne (get $labels "app.kubernetes.io/name") (include "sq.appName" $)) -}}
{{- fail (printf "nameOverride and fullnameOverride cannot change after the installation, because the pods and volumes belong to the StatefulSet %s" .metadata.name) -}}
{{- end -}}
{{- if ne (include "sq.claimSummary" .spec.volumeClaimTemplates) (include "sq.claimSummary" (include "sq.claims" $ | fromYamlArray)) -}}
{{- fail "Kubernetes does not let an upgrade change `storage` or `journal`; follow the steps under Volumes in sq/docs/kubernetes.md" -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
