{{/* The node port of the bootstrap Service. Those of the brokers follow it. */}}
{{- define "sq.firstNodePort" -}}
{{ .Values.external.firstNodePort | default 30094 | int }}
{{- end -}}

{{- define "sq.externalPort" -}}
{{ .Values.external.port | default 9094 | int }}
{{- end -}}

{{/* Runs its arguments with the pod's own addresses. All pods share one template, so a shell has to choose them. */}}
{{- define "sq.advertiseScript" -}}
{{- $external := .Values.external -}}
ordinal=${POD_NAME##*-}
{{- if $external.domain }}
host=$POD_NAME.{{ $external.domain }}
{{- else if $external.host }}
host={{ $external.host }}
{{- end }}
{{- range $ordinal, $broker := $external.brokers }}
{{- with $broker.host }}
[ "$ordinal" != {{ $ordinal }} ] || host={{ . }}
{{- end }}
{{- end }}
case ${host:?add this pod to external.brokers} in *:*) host="[$host]" ;; esac
{{- if eq $external.type "NodePort" }}
port=$(({{ include "sq.firstNodePort" . }} + 1 + ordinal))
{{- else }}
port={{ include "sq.externalPort" . }}
{{- end }}
exec "$@" "--set=advertised_listeners={{ include "sq.protocol" . }}://$POD_NAME.{{ include "sq.brokerDomain" . }}:9092,EXTERNAL://$host:$port"
{{- end -}}

{{- define "sq.checkExternal" -}}
{{- $external := .Values.external -}}
{{- $isBalanced := eq $external.type "LoadBalancer" -}}
{{- if and $external.host (or $isBalanced $external.domain) -}}
{{- fail "external.host needs the type NodePort, and cannot be combined with external.domain" -}}
{{- end -}}
{{- if and (not $isBalanced) (or $external.sourceRanges $external.loadBalancerClass) -}}
{{- fail "external.sourceRanges and external.loadBalancerClass need the type LoadBalancer" -}}
{{- end -}}
{{- if and $external.host (eq (toString $external.trafficPolicy) "Local") -}}
{{- fail "external.host needs the trafficPolicy Cluster, because the brokers run on different nodes" -}}
{{- end -}}
{{- $hosts := list -}}
{{- range $ordinal, $broker := $external.brokers -}}
{{- if and $broker.host (lt $ordinal (int $.Values.replicas)) -}}
{{- $hosts = append $hosts (lower $broker.host) -}}
{{- end -}}
{{- end -}}
{{- if and $isBalanced (ne (len $hosts) (len (uniq $hosts))) -}}
{{- fail "each broker has its own load balancer, so the hosts in external.brokers must differ" -}}
{{- end -}}
{{- if and (lt (len $hosts) (int .Values.replicas)) (not $external.domain) (not $external.host) -}}
{{- fail "the certificate must name the brokers, so set external.domain, external.host for node ports, or a host for every broker in external.brokers" -}}
{{- end -}}
{{- if not (and .Values.auth.enabled .Values.tls.secretName) -}}
{{- fail "a listener outside the cluster needs logins and TLS; set auth.enabled and tls.secretName" -}}
{{- end -}}
{{- end -}}
