# Sends a backup of the cluster of kubernetes.yaml to a bucket every night. It needs the Secrets
# `timeball-backup` and `timeball-backup-env`: see docs/guides/backup.md. Set `image` as for the nodes.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: timeball-backup
spec:
  # The alert TimeballBackupOld allows 26 hours between backups.
  schedule: "0 2 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 5
      # Otherwise a backup that hangs would block all later ones.
      activeDeadlineSeconds: 7200
      template:
        metadata:
          labels:
            app.kubernetes.io/name: timeball-backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: timeball:local
              args: [cluster, backup, "$(BACKUP_TO)"]
              env:
                - {name: TIMEBALL_URLS, value: "https://timeball:7001"}
                - {name: TIMEBALL_CA_FILE, value: /etc/timeball/ca.pem}
                - {name: TIMEBALL_API_KEY_FILE, value: /etc/timeball/backup.key}
              # BACKUP_TO, the bucket's credentials, and TIMEBALL_STORE if you have one.
              envFrom:
                - secretRef: {name: timeball-backup-env}
              # The backup is streamed, and only one large value is in memory at a time.
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: access, mountPath: /etc/timeball, readOnly: true}
          volumes:
            - name: access
              secret:
                secretName: timeball-backup
                defaultMode: 288 # 0440
                items:
                  - {key: ca.pem, path: ca.pem}
                  - {key: backup.key, path: backup.key}
