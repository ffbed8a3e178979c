# Three nodes with TLS and API keys. They need a Secret named `timeball` with the files that
# `timeball init` writes: see docs/guides/deployment.md. Set `image` to your own registry's.
# The workers at the end start once their Secret `timeball-worker` exists. Before each change of
# their image, run `timeball deploy check tasks` and `timeball deploy apply tasks` with the new code.

# Gives each pod a stable DNS name, such as timeball-0.timeball-nodes.
apiVersion: v1
kind: Service
metadata:
  name: timeball-nodes
spec:
  clusterIP: None
  # A node becomes ready only after it has found the others, so names must resolve before that.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: timeball
  ports:
    - {name: https, port: 7001, targetPort: https}
    - {name: raft, port: 7101, targetPort: raft}
---
# For clients and workers: https://timeball:7001 reaches a ready node.
apiVersion: v1
kind: Service
metadata:
  name: timeball
spec:
  selector:
    app.kubernetes.io/name: timeball
  ports:
    - {name: https, port: 7001, targetPort: https}
---
# Two of three nodes are a quorum, so evict one at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: timeball
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: timeball
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: timeball
spec:
  serviceName: timeball-nodes
  # One for each member. Run `timeball cluster add` before you raise this, and
  # `timeball cluster remove` before you lower it: see docs/guides/deployment.md.
  replicas: 3
  # The default would wait for the first pod to be ready, which needs the other pods.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: timeball
  template:
    metadata:
      labels:
        app.kubernetes.io/name: timeball
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 50
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: timeball
      containers:
        - name: timeball
          image: timeball:local
          args: [server]
          env:
            - name: TIMEBALL_NODE
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: https, containerPort: 7001}
            - {name: raft, containerPort: 7101}
          # A node responds only after it has loaded its data. Allow ten minutes for that.
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # Not /readyz: restarting a node does not bring back a lost quorum.
          livenessProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          # No CPU limit: throttling delays heartbeats and causes elections.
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
            # The Secret has certificates only for the current members.
            optional: true
            items:
              - {key: timeball.toml, path: timeball.toml}
              - {key: ca.pem, path: ca.pem}
              - {key: timeball-0.pem, path: certs/timeball-0.pem}
              - {key: timeball-0.key, path: certs/timeball-0.key}
              - {key: timeball-1.pem, path: certs/timeball-1.pem}
              - {key: timeball-1.key, path: certs/timeball-1.key}
              - {key: timeball-2.pem, path: certs/timeball-2.pem}
              - {key: timeball-2.key, path: certs/timeball-2.key}
              - {key: timeball-3.pem, path: certs/timeball-3.pem}
              - {key: timeball-3.key, path: certs/timeball-3.key}
              - {key: timeball-4.pem, path: certs/timeball-4.pem}
              - {key: timeball-4.key, path: certs/timeball-4.key}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
# Lets Prometheus find every worker by DNS, also one that is not ready.
apiVersion: v1
kind: Service
metadata:
  name: timeball-workers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: timeball-worker
  ports:
    - {name: health, port: 9400, targetPort: health}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: timeball-worker
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: timeball-worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: timeball-worker
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The drain time, and 20 s for reports and shutdown hooks.
      terminationGracePeriodSeconds: 50
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          # Your application's image, with Timeball installed and a module `tasks`.
          image: myapp:local
          command: [timeball, worker, tasks, --drain=30s]
          env:
            - {name: TIMEBALL_URLS, value: "https://timeball:7001"}
            - {name: TIMEBALL_CA_FILE, value: /etc/timeball/ca.pem}
            - {name: TIMEBALL_API_KEY_FILE, value: /etc/timeball/worker.key}
            - {name: TIMEBALL_WORKER_HEALTH, value: ":9400"}
          ports:
            - {name: health, containerPort: 9400}
          startupProbe:
            httpGet: {path: /healthz, port: health, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 60
          # Not /readyz: an outage of the cluster must not restart every worker.
          livenessProbe:
            httpGet: {path: /healthz, port: health, scheme: HTTP}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A rollout stops old workers only when new ones can do work.
          readinessProbe:
            httpGet: {path: /readyz, port: health, scheme: HTTP}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: access, mountPath: /etc/timeball, readOnly: true}
      volumes:
        - name: access
          secret:
            secretName: timeball-worker
            defaultMode: 288 # 0440
            items:
              - {key: ca.pem, path: ca.pem}
              - {key: worker.key, path: worker.key}
