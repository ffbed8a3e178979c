# Scales the workers of kubernetes.yaml between 0 and 20 pods. It needs KEDA 2.16 or later.
# See docs/guides/deployment.md for the Secret. If versions of an app run side by side, give each
# its own Deployment and ScaledObject, and run `timeball versions drain` for the old one.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: timeball-scaler
spec:
  secretTargetRef:
    - {parameter: token, name: timeball-scaler, key: token}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: timeball-worker
spec:
  scaleTargetRef:
    name: timeball-worker
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 5
  # The last pod stops after this many seconds without work.
  cooldownPeriod: 300
  # One trigger for each queue of the workers. The one that asks for the most pods wins.
  triggers:
    - type: metrics-api
      metricType: AverageValue
      authenticationRef:
        name: timeball-scaler
      metadata:
        # KEDA runs in another namespace, so name that of the cluster in place of the first
        # "default". The second is the queue. If tasks are pinned, append ?version=APP@VERSION.
        url: https://timeball.default.svc:7001/v1/queues/default/slots
        valueLocation: usable_slots
        # The slots of one pod: --concurrency times --processes.
        targetValue: "10"
        authMode: bearer
