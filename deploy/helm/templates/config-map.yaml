apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "thrifty.name" . }}
data:
  # Only the first start of the ring needs this number. In the pods' template, each change of it would restart them.
  THRIFTY_EXPECT: {{ quote .Values.nodes }}
