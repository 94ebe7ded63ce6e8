{{- $nodes := int .Values.nodes }}
{{- if eq $nodes 2 }}
  {{- fail "nodes is 2, but a ring of two stops when either node fails: use at least 3" }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "thrifty.name" .) }}
  {{- if gt (sub .spec.replicas $nodes) 1 }}
    {{- $change := printf "nodes would go from %v to %d," .spec.replicas $nodes }}
    {{- fail (cat $change "and keys would lose their quorum: lower it by one at a time, and keep at least 3") }}
  {{- end }}
{{- end }}
