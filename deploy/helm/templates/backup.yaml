{{- /* An upgrade with `--reuse-values` from an earlier chart has no `backup`. */}}
{{- $backup := .Values.backup | default dict }}
{{- if $backup.schedule }}
{{- $name := include "thrifty.name" . }}
{{- if not $backup.claim }}
  {{- fail "backup.schedule is set, but the backups have no volume: set backup.claim to a PersistentVolumeClaim" }}
{{- end -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | trunc 45 | trimSuffix "-" }}-backup
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        spec:
          restartPolicy: Never
          {{- range $field, $value := pick .Values "nodeSelector" "tolerations" }}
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
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
              command: [storectl, backup, --one-moment, {{ printf "/backups/%s" ($backup.folder | default "backup") | quote }}]
              env:
                - { name: THRIFTY_PEER, value: {{ $name }}-client }
                {{- if .Values.tls.enabled }}
                - { name: THRIFTY_TLS, value: /certs }
                {{- end }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: backups, mountPath: /backups }
                {{- if .Values.tls.enabled }}
                - { name: certs, mountPath: /certs, readOnly: true }
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim: { claimName: {{ quote $backup.claim }} }
            {{- if .Values.tls.enabled }}
            - name: certs
              secret: { secretName: {{ $backup.secret | default (include "thrifty.secret" .) | quote }}, defaultMode: 0440 }
            {{- end }}
{{- end }}
