# Restores the volume of one stopped node of kubernetes.yaml. Do not apply this file as it is:
# docs/guides/backup.md fills in each pod's name. Set `image` as for the nodes.
apiVersion: batch/v1
kind: Job
metadata:
  name: restore-POD-NAME
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: restore
          image: timeball:local
          # The old data is moved aside only once the backup has proved intact.
          command:
            - sh
            - -euc
            - |
              timeball restore "$BACKUP_URL" --check --generation "$GENERATION"
              cd /var/lib/timeball
              [ ! -e "$TIMEBALL_NODE" ] || mv --backup=numbered -T "$TIMEBALL_NODE" "$TIMEBALL_NODE.old"
              timeball restore "$BACKUP_URL" --generation "$GENERATION"
          env:
            - {name: TIMEBALL_NODE, value: POD-NAME}
          # BACKUP_URL, GENERATION, the bucket's credentials, and TIMEBALL_STORE if you have one.
          envFrom:
            - secretRef: {name: timeball-restore}
          # As for a node, because the restore loads all jobs.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/timeball, readOnly: true}
            - {name: data, mountPath: /var/lib/timeball}
      volumes:
        - name: config
          secret:
            secretName: timeball
            defaultMode: 288 # 0440
            items:
              - {key: timeball.toml, path: timeball.toml}
        - name: data
          persistentVolumeClaim: {claimName: data-POD-NAME}
