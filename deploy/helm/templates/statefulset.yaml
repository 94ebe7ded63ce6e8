{{- $name := include "thrifty.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  annotations:
    # By this, the chart knows whether an upgrade restarts the pods.
    checksum/pod: {{ include "thrifty.podChecksum" . | quote }}
spec:
  replicas: {{ .Values.nodes }}
  serviceName: {{ $name }}
  # All nodes start at once. One alone would wait for the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    {{- include "thrifty.pod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
