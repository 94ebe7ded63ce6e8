# Restores the chart's backup into the release `thrifty`. Copy this file, and set the image.
#
# 1. Stop the backups with `--set backup.schedule=""`, or the next one replaces what you want to restore.
# 2. Run `kubectl create -f restore.yaml`, and follow it with `kubectl logs -f job/thrifty-restore`.
# 3. When `kubectl get job thrifty-restore` says Complete, delete the Job. It is safe to repeat one that has failed.
# 4. Set the schedule again. If the ring is a new one, also set `backup.folder` to a new name.
apiVersion: batch/v1
kind: Job
metadata:
  name: thrifty-restore
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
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
        - name: restore
          image: "localhost/thrifty:0.9.0"
          # The path ends in `backup.folder`. This is for a new, empty ring, and fails in one that has changed. There, add
          # --exactly to undo all writes since the backup, or --merge to keep them and bring deleted keys back.
          command: [storectl, restore, /backups/backup]
          env:
            - { name: THRIFTY_PEER, value: thrifty-client }
            # For a ring without TLS, delete the three lines that name `certs`.
            - { name: THRIFTY_TLS, value: /certs }
          # A namespace with a compute quota needs requests and limits here.
          resources: {}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: backups, mountPath: /backups, readOnly: true }
            - { name: certs, mountPath: /certs, readOnly: true }
      volumes:
        - { name: backups, persistentVolumeClaim: { claimName: backups } }
        - { name: certs, secret: { secretName: thrifty-node, defaultMode: 0440 } }
