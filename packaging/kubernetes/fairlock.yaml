# A three-node fairlock cluster, spread across hosts.
#
#   cd "$(mktemp -d)"
#   for name in secret cluster_secret admin_secret; do openssl rand -hex 32 >$name; done
#   kubectl create secret generic fairlock --from-file=secret --from-file=cluster_secret --from-file=admin_secret
#   cd - && rm -r "$OLDPWD"
#   kubectl apply -f packaging/kubernetes/fairlock.yaml
#   kubectl exec fairlock-0 -- fairlock status
#
# Give clients only `secret`. The separate `cluster_secret` prevents them from joining as peers.
#
# Clients connect to fairlock.NAMESPACE.svc:7420 and are redirected to the active pod.
#
# For the admin page, run `kubectl port-forward fairlock-0 7429` and open http://localhost:7429/.
# Log in with any user name and `admin_secret`. Prometheus sends that secret as a bearer token.
#
# On IPv6-only clusters, set FAIRLOCK_LISTEN to [::]:7420 and FAIRLOCK_ADMIN to [::]:7429.
---
# Headless service that gives the pods stable names, such as fairlock-0.fairlock-nodes.
apiVersion: v1
kind: Service
metadata:
  name: fairlock-nodes
  labels:
    app.kubernetes.io/name: fairlock
spec:
  clusterIP: None
  # Pods must resolve each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: fairlock
  ports:
    - name: fairlock
      port: 7420
      targetPort: fairlock
    - name: admin
      port: 7429
      targetPort: admin
---
# The entry point for clients.
apiVersion: v1
kind: Service
metadata:
  name: fairlock
  labels:
    app.kubernetes.io/name: fairlock
spec:
  selector:
    app.kubernetes.io/name: fairlock
  ports:
    - name: fairlock
      port: 7420
      targetPort: fairlock
---
# Evict one pod at a time, so that a synced standby remains.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: fairlock
  labels:
    app.kubernetes.io/name: fairlock
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: fairlock
---
# Restricts the admin port to the `monitoring` namespace; change it to match your Prometheus. Probes
# and port-forward are not affected.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fairlock
  labels:
    app.kubernetes.io/name: fairlock
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: fairlock
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: fairlock
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: admin
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: fairlock
  labels:
    app.kubernetes.io/name: fairlock
spec:
  replicas: 3
  serviceName: fairlock-nodes
  selector:
    matchLabels:
      app.kubernetes.io/name: fairlock
  # Start together, so that the pod with the newest journal takes part in the election.
  podManagementPolicy: Parallel
  # Updates run in reverse ordinal order, so fairlock-0, normally the active node, restarts last.
  updateStrategy:
    type: RollingUpdate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: fairlock
    spec:
      # A graceful shutdown can take twice `drain_timeout`.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      # Service links would inject unrelated FAIRLOCK_* variables.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Grants access to the data volume and the secrets.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        # Spread the pods across hosts and, if possible, zones.
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: fairlock
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: fairlock
      containers:
        - name: fairlock
          image: fairlock:0.1.0
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # Highest priority first. To add a node, append it here and raise `replicas`.
            - name: FAIRLOCK_PEERS
              value: fairlock-0.fairlock-nodes.$(POD_NAMESPACE).svc:7420,fairlock-1.fairlock-nodes.$(POD_NAMESPACE).svc:7420,fairlock-2.fairlock-nodes.$(POD_NAMESPACE).svc:7420
            - name: FAIRLOCK_NODE
              value: $(POD_NAME).fairlock-nodes.$(POD_NAMESPACE).svc:7420
            - name: FAIRLOCK_SECRET_FILE
              value: /run/secrets/fairlock/secret
            - name: FAIRLOCK_CLUSTER_SECRET_FILE
              value: /run/secrets/fairlock/cluster_secret
            - name: FAIRLOCK_ADMIN
              value: 0.0.0.0:7429
            - name: FAIRLOCK_ADMIN_SECRET_FILE
              value: /run/secrets/fairlock/admin_secret
            # These limits are sized for the memory limit below. Change them together; see
            # "Sizing" in docs/operations.md.
            - name: FAIRLOCK_MAX_MEMORY
              value: 768MiB
            - name: FAIRLOCK_MAX_OUTPUT_BUFFER_TOTAL
              value: 256MiB
          ports:
            - name: fairlock
              containerPort: 7420
            - name: admin
              containerPort: 7429
          # Probes need no credentials.
          startupProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 30
          # /healthz fails if the server is unresponsive for two seconds.
          livenessProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 3
          # Ready means active or a synced standby, so a rolling update waits for replication.
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 1
          resources:
            requests:
              cpu: 500m
              memory: 256Mi
            # No CPU limit: throttling stalls every request and can trigger a failover.
            limits:
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
            - name: secret
              mountPath: /run/secrets/fairlock
              readOnly: true
      volumes:
        - name: secret
          secret:
            secretName: fairlock
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: fairlock
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            # Room for two snapshots and a segment during compaction, at the limits above.
            storage: 4Gi
