{{- $name := include "thrifty.name" . }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) }}
  {{- fail (cat $name "can't name a service: use a letter, and then at most 43 letters, digits or dashes") }}
{{- end }}
{{- $owned := dict "THRIFTY_DRAIN_FOR" "drainSeconds" "THRIFTY_ALLOW_HOST" "allowHosts" "THRIFTY_EXPECT" "nodes" }}
{{- $_ := set $owned "THRIFTY_TLS_MODE" "tls.mode" }}
{{- if (.Values.zones).enabled }}
  {{- $_ := set $owned "THRIFTY_ZONE" "zones.enabled" }}
  {{- $version := .Capabilities.KubeVersion.Version }}
  {{- if semverCompare "<1.35.0-0" $version }}
    {{- fail (cat "zones.enabled is set, but Kubernetes" $version "doesn't tell a pod its zone: use 1.35 or later") }}
  {{- end }}
{{- end }}
{{- range $variable, $value := $owned }}
  {{- if hasKey $.Values.env $variable }}
    {{- fail (cat "env has" $variable "but the chart sets it: use the value" $value) }}
  {{- end }}
{{- end }}
{{- if hasKey .Values.env "THRIFTY_NAME" }}
  {{- fail "env has THRIFTY_NAME, but each node has the name of its pod: leave it out" }}
{{- end }}
{{- $nodes := int .Values.nodes }}
{{- if eq $nodes 2 }}
  {{- fail "nodes is 2, but a ring of two stops when either node fails: use at least 3" }}
{{- end }}
