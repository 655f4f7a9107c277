# Three nodes of fairlock, each on a machine of its own.
#
#   cd "$(mktemp -d)"
#   for name in secret cluster_secret admin_secret; do openssl rand -hex 32 >$name; done
#   kubectl create secret generic fairlock --from-file=secret --from-file=cluster_secret --from-file=admin_secret
#   cd - && rm -r "$OLDPWD"
#   kubectl apply -f packaging/kubernetes/fairlock.yaml
#   kubectl exec fairlock-0 -- fairlock status
#
# Secrets go from files, because every process of a machine can read arguments. `cluster_secret` is for nodes alone: with it
# who knows the clients' secret cannot join as a node.
#
# Clients in the cluster are given `fairlock.NAMESPACE.svc:7420` and the same `secret`: any ready node tells them
# which one is active, and they go there by its own name.
#
# The page for people: kubectl port-forward fairlock-0 7429, then http://localhost:7429/ with any user name and `admin_secret`
# as the password. Prometheus scrapes port `admin` of each pod with `admin_secret` as its bearer token.
#
# In a cluster without IPv4: FAIRLOCK_LISTEN and FAIRLOCK_ADMIN are [::]:7420 and [::]:7429.
---
# The names of the nodes: fairlock-0.fairlock-nodes and so on.
apiVersion: v1
kind: Service
metadata:
  name: fairlock-nodes
  labels:
    app.kubernetes.io/name: fairlock
spec:
  clusterIP: None
  # A node is ready when it has a copy of everything or is active; to become that it has to find the others first,
  # and a client that the active node's name leads to must not lose it for a moment of not being ready.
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
# Where clients begin: any node that is ready.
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
# Machines are emptied one by one: while a node is away, the others have the copies.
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
# Clients and other nodes reach port 7420; the admin page only whoever watches. Adjust: the namespace of your Prometheus.
# (Probes and port-forward come from the pod's own machine, which policies let through.)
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
  # All at once: a node that starts asks the others, and does not wait for a lower number to be ready.
  podManagementPolicy: Parallel
  # Updates go from the last to the first, each ready before the next, so the active node, which is the first
  # one that lives, comes last and hands over to one that is new already.
  updateStrategy:
    type: RollingUpdate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: fairlock
    spec:
      # Longer than a node takes at most to hand over (`drain_timeout`, twice).
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      # Otherwise the service `fairlock` would put variables FAIRLOCK_… of its own beside the settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # The volume and the secret are this group's to use.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        # Two nodes on one machine die together, so they wait for another one instead.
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
            # The order is the priority. More nodes: at the end, and `replicas`.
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
            # What these admit fits into the limit of memory below: keys of 20 bytes take 0.35 GB, waiting requests 0.3 GB (with a
            # connection each, 0.1 GB more for the 100,000 of them that there may be), what clients leave unread 0.25 GB, and requests
            # that are parked as much; the rest is for copies to standbys, TLS, and for longer keys and names. Who raises one raises
            # the limit: docs/operations.md, Sizing.
            - name: FAIRLOCK_MAX_KEYS
              value: "3000000"
            - name: FAIRLOCK_MAX_WAITERS
              value: "3000000"
            - name: FAIRLOCK_MAX_OUTPUT_BUFFER_TOTAL
              value: 256MiB
          ports:
            - name: fairlock
              containerPort: 7420
            - name: admin
              containerPort: 7429
          # The two paths ask for no secret. A node answers from the moment it listens, also while it looks for the others.
          startupProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 30
          # Fails only when the node's thread has not answered for two seconds, three times: then a restart helps.
          livenessProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 3
          # Ready is an active node, and a standby with a complete copy. So an update goes on to the next node only when this
          # one could take over.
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
            # No limit of processor time: one that is used up stops the node for up to a tenth of a second,
            # again and again, and with it every lock; and after `failure_timeout` the others count it as dead.
            limits:
              # Goes with FAIRLOCK_MAX_KEYS, FAIRLOCK_MAX_WAITERS and FAIRLOCK_MAX_OUTPUT_BUFFER_TOTAL above.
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
            # The journal of as many keys and requests as FAIRLOCK_MAX_KEYS and FAIRLOCK_MAX_WAITERS admit, while a new one is made.
            storage: 4Gi
