# Alerts on fairlock for Prometheus.
#
#   rule_files: [prometheus-rules.yaml]            # in prometheus.yml; `promtool check rules` looks at it first
#
# The job of the nodes is called `fairlock` here (docs/operations.md, *Watching*); all nodes of one job are taken to be one cluster.
# A standby shows the locks and queues of its copy, so what is held and waited for is looked at on the active node alone.
# Numbers that only you can know are marked with "adjust".
groups:
  - name: fairlock-cluster
    rules:
      - alert: FairlockNoActiveNode
        expr: absent(fairlock_role{job="fairlock", role="active"} == 1)
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No fairlock node is active
          description: Nobody gets a lock. Look at the logs of all nodes for the reason of their latest change of role.
      - alert: FairlockTwoActiveNodes
        expr: sum by (job) (fairlock_role{role="active"}) > 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} fairlock nodes are active'
          description: The network between the nodes is split. Two clients may hold one key until it is whole again.
      - alert: FairlockNodeDown
        expr: up{job="fairlock"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: fairlock on {{ $labels.instance }} does not answer
          description: The others go on. With one node left nothing can take over.
      - alert: FairlockPeerDown
        expr: max by (job, peer) (fairlock_peer_up) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: No other fairlock node reaches {{ $labels.peer }}
          description: It is down, or it is refused; then the logs say why (secret, list of peers, version, certificate).
      - alert: FairlockNotReady
        expr: fairlock_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: fairlock on {{ $labels.instance }} is neither active nor a complete standby
          description: '`/readyz` of the node says why.'
      - alert: FairlockNothingCouldTakeOver
        expr: sum by (job) (fairlock_peer_synced and on (job, instance) fairlock_role{role="active"} == 1) < 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No standby of fairlock has a complete copy
          description: If the active node ends now, its locks and queues are lost.
      - alert: FairlockStandbyLags
        expr: fairlock_replication_lag_records > 100000
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Standby {{ $labels.peer }} lacks {{ $value }} changes
          description: The link to it or its processor is too slow for what the active node does.
      - alert: FairlockRestarts
        expr: changes(process_start_time_seconds{job="fairlock"}[1h]) > 2
        labels:
          severity: warning
        annotations:
          summary: fairlock on {{ $labels.instance }} was started {{ $value }} times in an hour
          description: Its log says before each start why it ended; without a line it was killed, mostly for memory.

  - name: fairlock-locks
    rules:
      - alert: FairlockLockHeldLong
        # Adjust: longer than any job of yours holds a lock.
        expr: (fairlock_oldest_hold_seconds > 86400) and on (job, instance) (fairlock_role{role="active"} == 1)
        labels:
          severity: warning
        annotations:
          summary: A lock has been held for {{ $value | humanizeDuration }}
          description: The admin page names it under *Held for longest*. A holder that hangs and goes on renewing keeps it for ever.
      - alert: FairlockQueueLong
        # Adjust: more than ever wait for one key when all is well.
        expr: (fairlock_longest_queue_requests > 1000) and on (job, instance) (fairlock_role{role="active"} == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} requests wait for one key'
          description: The admin page names it under *Longest queues*, and who holds it.
      - alert: FairlockWaitsLong
        # Adjust: what your clients can stand.
        expr: histogram_quantile(0.99, sum by (job, le) (rate(fairlock_wait_seconds_bucket[5m]))) > 60
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: One in a hundred locks comes only after {{ $value | humanizeDuration }}
          description: Too much is done under too few keys, or holders are slow (fairlock_hold_seconds_bucket).
      - alert: FairlockHandOversSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(fairlock_handover_seconds_bucket[5m]))) > 0.01
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: fairlock on {{ $labels.instance }} takes {{ $value | humanizeDuration }} to hand a lock over
          description: The machine is short of processor time, or a quota holds the node up; clients have no part in this.
      - alert: FairlockLeasesExpire
        expr: rate(fairlock_leases_expired_total[15m]) > 0.1 * rate(fairlock_grants_total[15m]) and increase(fairlock_leases_expired_total[15m]) > 10
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: More than one in ten locks is not given back but runs out
          description: Clients die while they hold locks, or their leases are shorter than their work and they do not renew them.

  - name: fairlock-limits
    rules:
      - alert: FairlockJournalFails
        # A node that is to keep nothing has no failures.
        expr: increase(fairlock_journal_errors_total[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: fairlock on {{ $labels.instance }} cannot write its journal
          description: The disk is full or broken. Locks are granted as ever, but while `fairlock_journal_healthy` is 0 a restart frees them.
      - alert: FairlockLimitReached
        # These two are how the ends of silent clients look, and no lack of anything.
        expr: increase(fairlock_limits_reached_total{limit!~"handshake_timeout|idle_timeout"}[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.limit }} was reached on {{ $labels.instance }}'
          description: Clients were refused or cut off. docs/operations.md, *Limits*, says what each limit means to them.
      - alert: FairlockDescriptorsRunOut
        expr: process_open_fds{job="fairlock"} / process_max_fds{job="fairlock"} > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: fairlock on {{ $labels.instance }} has used nine tenths of its descriptors
          description: Raise LimitNOFILE, or look for a client that opens connections and forgets them.
      - alert: FairlockCannotAccept
        expr: increase(fairlock_accept_pauses_total[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: The system has nothing left for another connection to {{ $labels.instance }}
          description: Clients that are connected are served; new ones wait. Descriptors or memory of the machine are used up.

  - name: fairlock-doors
    rules:
      - alert: FairlockWrongSecrets
        expr: rate(fairlock_connections_dropped_total{reason="auth_failed"}[5m]) > 0.2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Somebody says wrong secrets to {{ $labels.instance }}, {{ $value | humanize }} times a second
          description: A client with an old secret, or somebody who guesses. Peers with a wrong cluster secret count too.
      - alert: FairlockWrongAdminSecrets
        expr: rate(fairlock_admin_auth_failures_total[5m]) > 0.2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Somebody says wrong secrets to the admin page of {{ $labels.instance }}, {{ $value | humanize }} times a second
          description: A scraper with an old secret, or somebody who guesses. The log names the address.
      - alert: FairlockHandshakesFail
        expr: sum by (job, instance) (rate(fairlock_connections_dropped_total{reason=~"tls_error|max_handshakes"}[5m])) > 0.2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: TLS handshakes with {{ $labels.instance }} fail, {{ $value | humanize }} times a second
          description: The log names addresses and reasons; an expired certificate, a client without TLS, or a flood.
      - alert: FairlockDenied
        expr: rate(fairlock_request_errors_total{code="denied"}[5m]) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A client asks {{ $labels.instance }} again and again for what its user may not do
          description: The users file of the node does not fit what the client is meant for.
