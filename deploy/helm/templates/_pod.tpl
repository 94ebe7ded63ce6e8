{{- /* The template of the pods. Any change of it restarts all of them, so it must not depend on `nodes`. */}}
{{- define "thrifty.pod" }}
{{- $name := include "thrifty.name" . }}
{{- $zones := .Values.zones | default dict }}
{{- $tlsMode := include "thrifty.tlsMode" . }}
{{- /* Probes use TLS in every mode, so that the kubelet doesn't count as a client without it. */}}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled }}
{{- $service := printf "%s-client.$(NAMESPACE)" $name }}
{{- $long := list $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) }}
{{- $hosts := concat (list $name (printf "%s-client" $name)) $long .Values.allowHosts -}}
metadata:
  labels: { app: {{ $name }} }
  {{- with .Values.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  # Each key has its copies on different machines.
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: { app: {{ $name }} }
    {{- if $zones.enabled }}
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: {{ $zones.whenUnsatisfiable | default "DoNotSchedule" }}
      # Otherwise a lost zone counts as an empty one, and keeps pods from restarting in the others.
      nodeTaintsPolicy: Honor
      labelSelector:
        matchLabels: { app: {{ $name }} }
    {{- end }}
  {{- range $field, $value := pick .Values "nodeSelector" "tolerations" "affinity" }}
  {{- if $value }}
  {{ $field }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ quote . }}
    {{- end }}
  {{- end }}
  automountServiceAccountToken: false
  # A service named thrifty could otherwise set THRIFTY_PORT, which is an option of the node.
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: { type: RuntimeDefault }
  terminationGracePeriodSeconds: {{ add .Values.drainSeconds 55 }}
  containers:
    - name: thrifty
      image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
      ports:
        - { name: thrifty, containerPort: 9900 }
      envFrom:
        - configMapRef: { name: {{ $name }} }
      env:
        - { name: THRIFTY_PEER, value: {{ $name }} }
        # By its name, a pod that has lost its volume finds the member that it was, and replaces it.
        - { name: THRIFTY_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
        {{- if .Values.tls.enabled }}
        - { name: THRIFTY_TLS, value: /certs }
        {{- end }}
        {{- if eq $tlsMode "accept" "prefer" }}
        - { name: THRIFTY_TLS_MODE, value: {{ $tlsMode }} }
        {{- end }}
        {{- if ne $tlsMode "require" }}
        - { name: THRIFTY_INSECURE, value: "yes" }
        {{- end }}
        {{- if $zones.enabled }}
        - name: THRIFTY_ZONE
          valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
        {{- end }}
        # A stopping node stays in service until its clients have noticed. It keeps its keys.
        - { name: THRIFTY_DRAIN_FOR, value: {{ .Values.drainSeconds }}s }
        - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - name: THRIFTY_ALLOW_HOST
          value: {{ join "," $hosts | quote }}
        {{- if and .Values.tls.enabled (not (hasKey .Values.env "THRIFTY_ADVERTISE_REDIS")) }}
        # Sentinel gives this to clients of Redis. No certificate can have the pod's IP address.
        - name: THRIFTY_ADVERTISE_REDIS
          value: "$(THRIFTY_NAME).{{ $name }}.$(NAMESPACE).svc:9900"
        {{- end }}
        {{- range $variable, $value := .Values.env }}
        - name: {{ quote $variable }}
          value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}
        {{- end }}
      # The other probes begin after this one has passed.
      startupProbe:
        httpGet: { path: /livez, port: thrifty, scheme: {{ $scheme }} }
        periodSeconds: 2
        failureThreshold: {{ div .Values.startupSeconds 2 }}
      readinessProbe:
        httpGet: { path: /readyz, port: thrifty, scheme: {{ $scheme }} }
        periodSeconds: 2
      livenessProbe:
        httpGet: { path: /livez, port: thrifty, scheme: {{ $scheme }} }
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      {{- with .Values.resources }}
      resources: {{ toJson . }}
      {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: data, mountPath: /data }
        {{- if .Values.tls.enabled }}
        - { name: certs, mountPath: /certs, readOnly: true }
        {{- end }}
        {{- if $zones.enabled }}
        # Nothing reads this. The kubelet refuses an empty variable here, so no node starts without its zone.
        - { name: zone-check, mountPath: /zone-check, subPathExpr: $(THRIFTY_ZONE), readOnly: true }
        {{- end }}
  {{- if or .Values.tls.enabled $zones.enabled }}
  volumes:
    {{- if .Values.tls.enabled }}
    - name: certs
      secret: { secretName: {{ include "thrifty.secret" . | quote }}, defaultMode: 0440 }
    {{- end }}
    {{- if $zones.enabled }}
    # The cluster autoscaler evicts no pod that has an emptyDir on disk.
    - { name: zone-check, emptyDir: { medium: Memory } }
    {{- end }}
  {{- end }}
{{- end }}

{{- define "thrifty.podChecksum" -}}
{{ include "thrifty.pod" . | fromYaml | toJson | sha256sum }}
{{- end }}
