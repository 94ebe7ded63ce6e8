{{- /*
Refuses to start fewer pods than there are volumes of an earlier ring, which `helm uninstall` keeps. The other members
would stay down, and the keys that two of them share would have no quorum.
*/}}
{{- $name := include "thrifty.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $nodes := int .Values.nodes }}
{{- if not (dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" $namespace $name)) }}
  {{- $volumes := $nodes }}
  {{- range $number := untilStep $nodes (add $nodes 1000 | int) 1 }}
    {{- /* The search goes on past one volume that is lost. */}}
    {{- if le $number (add1 $volumes) }}
      {{- with lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name $number) }}
        {{- if not (dig "metadata" "deletionTimestamp" "" .) }}
          {{- $volumes = add1 $number | int }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if gt $volumes $nodes }}
    {{- $state := printf "nodes is %d, but the volumes are those of a ring of %d, so keys could lose their quorum:" $nodes $volumes }}
    {{- $other := printf "If the ring had removed %s-%d, delete its volume data-%s-%d instead" $name (sub $volumes 1) $name (sub $volumes 1) }}
    {{- fail (printf "%s set nodes=%d, and shrink afterwards. %s" $state (max $volumes 3) $other) }}
  {{- end }}
{{- end }}
