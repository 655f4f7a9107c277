# Runs the cluster of compose.yaml in Raft mode. Follow the instructions there, but start it with:
#
#   docker compose -f packaging/compose.yaml -f packaging/compose.raft.yaml up --build --detach --wait

# A separate project has separate volumes. The modes cannot share a data directory.
name: fairlock-raft

x-raft: &raft
  environment:
    FAIRLOCK_CLUSTER_MODE: raft

services:
  node-1: *raft
  node-2: *raft
  node-3: *raft
