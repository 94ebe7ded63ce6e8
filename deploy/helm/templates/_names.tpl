{{- /* As a subchart, the ring must not take the name of the release that it belongs to. */}}
{{- define "thrifty.name" -}}
{{ .Release.Name }}{{ if not (contains "thrifty" .Release.Name) }}-thrifty{{ end }}
{{- end }}

{{- define "thrifty.secret" -}}
{{ .Values.tls.secret | default (printf "%s-node" (include "thrifty.name" .)) }}
{{- end }}
