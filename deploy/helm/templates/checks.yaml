{{- $name := include "thrifty.name" . }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) }}
  {{- fail (cat $name "can't name a service: use a letter, and then at most 43 letters, digits or dashes") }}
{{- end }}
{{- $owned := dict "THRIFTY_DRAIN_FOR" "drainSeconds" "THRIFTY_ALLOW_HOST" "allowHosts" "THRIFTY_EXPECT" "nodes" }}
{{- range $variable, $value := $owned }}
  {{- if hasKey $.Values.env $variable }}
    {{- fail (cat "env has" $variable "but the chart sets it: use the value" $value) }}
  {{- end }}
{{- end }}
{{- $nodes := int .Values.nodes }}
{{- if eq $nodes 2 }}
  {{- fail "nodes is 2, but a ring of two stops when either node fails: use at least 3" }}
{{- end }}
