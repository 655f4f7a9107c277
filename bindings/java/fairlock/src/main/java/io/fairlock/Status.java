package io.fairlock;

import java.util.List;
import org.jspecify.annotations.Nullable;

/**
 * The status of one node. See "Clustering" in docs/semantics.md.
 *
 * @param role {@code starting}, {@code standby}, {@code active} or {@code leaving}
 * @param node the address of this node
 * @param active the address of the active node, if known
 * @param term the node's term, which increases with each failover
 * @param held the number of held locks
 * @param waiting the number of waiters across all keys
 * @param connections the number of connections
 * @param standbys the standbys that replicate this node's state
 * @param peers all nodes of the cluster, highest priority first
 * @param voters the number of voting members in Raft mode, or null in priority mode
 * @param preemptionSuspended whether a requested handoff keeps a lower-priority node active
 * @param problem the node's misconfiguration, journal failure or wait for absent peers, if any
 * @param clusterId the ID of the cluster, or null until the node has formed or joined one
 * @param version the node's software version
 */
public record Status(
    String role,
    String node,
    @Nullable String active,
    long term,
    long held,
    long waiting,
    long connections,
    List<String> standbys,
    List<String> peers,
    @Nullable Long voters,
    boolean preemptionSuspended,
    @Nullable String problem,
    @Nullable String clusterId,
    String version) {

  static Status read(Value record) {
    return new Status(
        record.field("role").text(),
        record.field("node").text(),
        record.field("active").optional(Value::text),
        record.field("term").number(),
        record.field("held").number(),
        record.field("waiting").number(),
        record.field("connections").number(),
        record.field("standbys").list(Value::text),
        record.field("peers").list(Value::text),
        record.field("voters").optional(Value::number),
        record.field("preemptionSuspended").flag(),
        record.field("problem").optional(Value::text),
        record.field("clusterId").optional(Value::text),
        record.field("version").text());
  }
}
