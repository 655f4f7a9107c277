# Runs the cluster of ../kubernetes/fairlock.yaml in Raft mode. Create the secret as described
# there, and then, in a namespace without fairlock volumes:
#
#   kubectl apply -k packaging/kubernetes-raft
#   kubectl exec fairlock-0 -- fairlock member list
#
# A pod that is new, or has lost its volume, is not ready until you run `fairlock member add` with
# its FAIRLOCK_NODE. Run `fairlock member remove` before you lower `replicas`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../kubernetes]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: fairlock
      spec:
        template:
          spec:
            containers:
              - name: fairlock
                env:
                  - name: FAIRLOCK_CLUSTER_MODE
                    value: raft
                  # Leaves memory for the log, the snapshot and a second table during compaction.
                  - name: FAIRLOCK_MAX_MEMORY
                    value: 512MiB
