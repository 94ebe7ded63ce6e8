{{- $name := include "thrifty.name" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  # Any two nodes may be the majority of a key's owners, however large the ring is.
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ $name }} }
