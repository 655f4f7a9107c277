//! Prometheus metrics.

mod users;

use crate::commands::cluster_mode;
use crate::sys::stats::ProcessStats;
use fairlock::__internal::engine::locks::{Histogram, WaitFailure};
use fairlock::__internal::engine::metrics::Limit;
use fairlock::__internal::engine::view::NodeStatus;
use fairlock::__internal::protocol::Role;
use fairlock::__internal::server::{ReloadStatus, ServerView, TopKeys, UserView};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};
use std::fmt::Error;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// An exposition format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Format {
    OpenMetrics,
    /// The classic Prometheus text format, version 0.0.4.
    Text,
}

impl Format {
    /// Selects the format from an `Accept` header.
    pub(super) fn negotiate(accept: &str) -> Format {
        if accept.contains("application/openmetrics-text") {
            Format::OpenMetrics
        } else {
            Format::Text
        }
    }

    pub(super) const fn content_type(self) -> &'static str {
        match self {
            Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Format::Text => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// Renders all metrics, or returns `None` if the server has stopped.
pub(super) fn render(view: &ServerView, format: Format, auth_failures: u64) -> Option<String> {
    let top_keys = view.top_keys()?;
    let node = view.status()?;
    let process = ProcessStats::read();

    let mut registry = Registry::default();
    registry.register_collector(Box::new(Metrics {
        node,
        top_keys,
        users: view.users()?,
        failure_streak: view.longest_failure_streak()?,
        uptime: view.uptime(),
        certificate_expiry: view.certificate_expiry(),
        files: view.reload_status(),
        process,
        auth_failures,
    }));

    let mut text = String::new();
    encode(&mut text, &registry).expect("writing to a String cannot fail");
    Some(match format {
        Format::OpenMetrics => text,
        Format::Text => to_classic_format(&text),
    })
}

/// Converts OpenMetrics to the classic format, which has no `UNIT` or `EOF` lines and includes
/// `_total` in counter names.
fn to_classic_format(text: &str) -> String {
    let mut classic = String::with_capacity(text.len());
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        let (keyword, name, rest) = match words[..] {
            ["#", keyword @ ("HELP" | "TYPE"), name, rest] => (keyword, name, rest),
            ["#", ..] => continue,
            _ => {
                classic.push_str(line);
                classic.push('\n');
                continue;
            }
        };

        // Both lines need the metric's type. For a `HELP` line, take it from the `TYPE` line that
        // follows.
        let kind = match keyword {
            "TYPE" => rest,
            _ => lines
                .peek()
                .and_then(|next| next.rsplit(' ').next())
                .unwrap_or_default(),
        };
        let suffix = if kind == "counter" { "_total" } else { "" };
        classic.push_str(&format!("# {keyword} {name}{suffix} {rest}\n"));
    }
    classic
}

/// The values for one scrape.
#[derive(Debug)]
struct Metrics {
    node: NodeStatus,
    top_keys: TopKeys,
    users: Vec<UserView>,
    failure_streak: Duration,
    uptime: Duration,
    certificate_expiry: Option<u64>,
    files: Vec<(&'static str, ReloadStatus)>,
    process: ProcessStats,
    auth_failures: u64,
}

/// Labels of one sample, and its value.
type Sample<'a, V, const N: usize> = ([(&'static str, &'a str); N], V);

impl Collector for Metrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let mut out = Writer(encoder);
        self.encode_node(&mut out)?;
        self.encode_current_load(&mut out)?;
        self.encode_totals(&mut out)?;
        self.encode_faults(&mut out)?;
        self.encode_lock_times(&mut out)?;
        users::encode(&self.users, &mut out)?;
        self.encode_cluster(&mut out)?;
        self.encode_raft(&mut out)?;
        self.encode_files(&mut out)?;
        self.encode_process(&mut out)
    }
}

impl Metrics {
    fn encode_node(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        out.gauges(
            "fairlock_build_info",
            "Server version, as a label. Always 1.",
            [([("version", env!("CARGO_PKG_VERSION"))], 1)],
        )?;

        let roles = [Role::Starting, Role::Standby, Role::Active, Role::Leaving];
        let roles = roles.map(|role| (role.to_string(), u64::from(role == self.node.role)));
        out.gauges(
            "fairlock_role",
            "1 for the current role, 0 for the others.",
            roles
                .iter()
                .map(|(role, value)| ([("role", role.as_str())], *value)),
        )?;

        out.gauge(
            "fairlock_ready",
            "1 if the node is active or a synced standby.",
            u64::from(self.node.not_ready.is_none()),
        )?;
        out.gauge(
            "fairlock_preemption_suspended",
            "1 if a requested handoff keeps higher-priority nodes from taking over.",
            u64::from(self.node.preemption_suspended),
        )?;
        out.gauge(
            "fairlock_journal_healthy",
            "1 if the journal is enabled and writable.",
            u64::from(self.node.journal_healthy),
        )?;
        out.single(
            "fairlock_grant_pause_remaining",
            "Time until grants resume after a restart that may have lost some, or 0.",
            Some(&Unit::Seconds),
            &ConstGauge::new(ServerView::grants_paused_for(&self.node).as_secs_f64()),
        )?;

        if let Some(end) = self.certificate_expiry {
            out.single(
                "fairlock_tls_certificate_not_after",
                "Earliest expiry in the server's TLS certificate chain, as a Unix timestamp.",
                Some(&Unit::Seconds),
                &ConstGauge::new(end),
            )?;
        }

        out.gauge(
            "fairlock_term",
            "Highest known fencing token term.",
            self.node.term.into(),
        )
    }

    fn encode_current_load(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        let stats = &self.node.stats;
        out.gauges(
            "fairlock_holders",
            "Grants that hold a key, by mode. A standby reports its replica.",
            [
                ([("mode", "exclusive")], stats.holders.exclusive),
                ([("mode", "shared")], stats.holders.shared),
                ([("mode", "permit")], stats.holders.permit),
            ],
        )?;

        for (name, help, value) in [
            (
                "fairlock_observers",
                "Requests waiting for the leader of a key to change.",
                stats.observers,
            ),
            (
                "fairlock_keys_held",
                "Held keys. A standby reports its replica.",
                stats.held,
            ),
            (
                "fairlock_requests_waiting",
                "Queued acquires, including disconnected ones. A standby reports its replica.",
                stats.waiting,
            ),
            (
                "fairlock_requests_disconnected",
                "Queued acquires without a connection. On a standby, all queued acquires.",
                stats.disconnected_waiters,
            ),
            (
                "fairlock_requests_deferred",
                "Requests waiting for a node to become active.",
                self.node.deferred,
            ),
            (
                "fairlock_connections_open",
                "Open client connections.",
                self.node.connections,
            ),
            (
                "fairlock_connections_relayed",
                "Connections of clients that reach the active node only through this node.",
                self.node.relays,
            ),
        ] {
            out.gauge(name, help, value)?;
        }

        for (name, help, value) in [
            (
                "fairlock_memory_used",
                "Memory that counts towards max_memory.",
                stats.memory_used,
            ),
            (
                "fairlock_max_memory",
                "The value of max_memory.",
                stats.max_memory,
            ),
        ] {
            out.single(name, help, Some(&Unit::Bytes), &ConstGauge::new(value))?;
        }

        out.gauge(
            "fairlock_longest_queue_requests",
            "Length of the longest wait queue. Large tables are scanned over several scrapes.",
            self.top_keys.longest_queue,
        )?;
        out.single(
            "fairlock_longest_failure_streak",
            "Longest time for which the waits for one key have kept failing, or 0 if none do.",
            Some(&Unit::Seconds),
            &ConstGauge::new(self.failure_streak.as_secs_f64()),
        )?;
        out.single(
            "fairlock_oldest_wait",
            "Time for which the oldest waiter has waited, ignoring campaigns. Large tables are \
             scanned over several scrapes.",
            Some(&Unit::Seconds),
            &ConstGauge::new(self.top_keys.oldest_wait.as_secs_f64()),
        )?;
        let oldest = self.top_keys.oldest.first();
        out.single(
            "fairlock_oldest_hold",
            "Age of the oldest lock, ignoring leaders. Large tables are scanned over several scrapes.",
            Some(&Unit::Seconds),
            &ConstGauge::new(oldest.map_or(0.0, |lock| lock.held_for.as_secs_f64())),
        )
    }

    fn encode_totals(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        let stats = &self.node.stats;
        let counters = &self.node.counters;

        out.counters(
            "fairlock_requests",
            "Completed requests, by operation and result.",
            counters.requests().map(|(operation, outcome, count)| {
                let labels = [("operation", operation), ("result", outcome.as_str())];
                (labels, count)
            }),
        )?;
        out.counters(
            "fairlock_failed_waits",
            "Waits that ended without a grant, by reason. Ignores campaigns behind a leader.",
            WaitFailure::ALL.map(|failure| {
                let count = stats.failed_waits[failure as usize];
                ([("reason", failure.as_str())], count)
            }),
        )?;
        out.counters(
            "fairlock_request_errors",
            "Rejected requests, by error code.",
            counters
                .errors()
                .map(|(code, count)| ([("code", code.as_str())], count)),
        )?;
        out.counters(
            "fairlock_limits_reached",
            "Requests and connections that hit a limit, by limit.",
            counters
                .limits()
                .map(|(limit, count)| ([("limit", limit.as_str())], count)),
        )?;

        for (name, help, value) in [
            (
                "fairlock_grants",
                "Locks granted by this node.",
                stats.granted,
            ),
            (
                "fairlock_waiter_grants",
                "Locks granted to a queued request.",
                stats.waiter_grants,
            ),
            (
                "fairlock_releases",
                "Locks released by clients.",
                stats.released,
            ),
            (
                "fairlock_leases_expired",
                "Locks freed by lease expiry.",
                stats.expired,
            ),
            (
                "fairlock_evictions",
                "Locks evicted by a client or after a user's max_hold.",
                stats.evicted,
            ),
            (
                "fairlock_journal_errors",
                "Journal write failures and fsync timeouts.",
                counters.journal_errors,
            ),
            (
                "fairlock_promotions",
                "Times that this node became active.",
                counters.promotions,
            ),
            (
                "fairlock_split_brains",
                "Times that this node found that two nodes had been active at once.",
                counters.split_brains,
            ),
        ] {
            out.counter(name, help, value)?;
        }
        Ok(())
    }

    fn encode_faults(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        let counters = &self.node.counters;
        out.counter(
            "fairlock_accept_pauses",
            "Pauses after a failed accept, usually for lack of file descriptors.",
            counters.accept_errors,
        )?;
        out.counter(
            "fairlock_log_lines_dropped",
            "Log lines that were dropped because standard error was not read in time.",
            crate::stderr::dropped_lines(),
        )?;
        out.counter(
            "fairlock_admin_auth_failures",
            "Admin requests with invalid credentials.",
            self.auth_failures,
        )?;

        let dropped = [
            (
                "slow_consumer",
                counters.limit(Limit::OutputBuffer) + counters.limit(Limit::OutputBufferTotal),
            ),
            ("idle_timeout", counters.limit(Limit::IdleTimeout)),
            ("handshake_timeout", counters.limit(Limit::HandshakeTimeout)),
            ("line_too_long", counters.lines_too_long),
            ("auth_failed", counters.auth_failures),
            ("credentials_revoked", counters.credentials_revoked),
            ("tls_error", counters.tls_errors),
            ("max_handshakes", counters.limit(Limit::Handshakes)),
        ];
        out.counters(
            "fairlock_connections_dropped",
            "Connections closed by the server, by reason.",
            dropped.map(|(reason, count)| ([("reason", reason)], count)),
        )
    }

    fn encode_lock_times(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        out.histogram(
            "fairlock_wait",
            "Time from acquire to grant, including immediate grants.",
            &self.node.wait_times,
            6..=32,
        )?;
        out.histogram(
            "fairlock_hold",
            "Time from grant to release or expiry.",
            &self.node.hold_times,
            6..=36,
        )?;
        out.histogram(
            "fairlock_release_to_grant",
            "Server-side time from a release or expiry to sending the next waiter's grant.",
            &self.node.counters.delivery_times,
            1..=22,
        )
    }

    fn encode_cluster(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        out.gauges(
            "fairlock_cluster_mode",
            "Cluster mode, as a label. Always 1.",
            [([("mode", cluster_mode(self.node.raft.is_some()))], 1)],
        )?;

        out.gauge(
            "fairlock_peer_problem",
            "1 while the status reports failing dials or a duplicate advertised address.",
            u64::from(self.node.peer_problem.is_some()),
        )?;

        let peers = || self.node.nodes.iter().filter(|node| !node.is_self);
        out.gauges(
            "fairlock_peer_up",
            "1 if this node considers the peer alive.",
            peers().map(|peer| ([("peer", &*peer.address)], u64::from(peer.alive))),
        )?;
        out.gauges(
            "fairlock_peer_synced",
            "1 if the peer is active or has a complete replica.",
            peers().map(|peer| ([("peer", &*peer.address)], u64::from(peer.synced))),
        )?;
        out.gauges(
            "fairlock_replication_lag_entries",
            "Log entries that a standby has not acknowledged. Reported by the active node.",
            peers().filter_map(|peer| Some(([("peer", &*peer.address)], peer.lag?))),
        )
    }

    fn encode_raft(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        let Some(raft) = &self.node.raft else {
            return Ok(());
        };

        out.gauge(
            "fairlock_raft_has_quorum",
            "1 if the node leads a majority or is in contact with a leader.",
            u64::from(raft.has_quorum),
        )?;
        out.counter(
            "fairlock_raft_leader_changes",
            "Leader changes that this node has seen, including its first leader.",
            self.node.counters.raft_leader_changes,
        )?;
        out.histogram(
            "fairlock_raft_commit",
            "Time from proposing a batch to its commit. Reported by the leader.",
            &self.node.counters.raft_commit_times,
            6..=24,
        )?;
        out.gauge("fairlock_raft_voters", "Voting members.", raft.voters())?;
        out.gauge("fairlock_raft_term", "Current Raft term.", raft.term)?;
        out.histogram(
            "fairlock_raft_fsync",
            "Time to write and fsync each group of log entries and votes.",
            &raft.fsync_times,
            6..=24,
        )?;
        out.gauge(
            "fairlock_raft_commit_index",
            "Index of the last committed log entry.",
            raft.commit_index,
        )?;
        out.gauge(
            "fairlock_raft_snapshot_index",
            "Index of the last compacted log entry.",
            raft.snapshot_index,
        )
    }

    fn encode_files(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        let files = || {
            self.files
                .iter()
                .map(|(setting, file)| ([("setting", *setting)], file))
        };
        out.gauges(
            "fairlock_file_valid",
            "0 if a secret, users or TLS file could not be reloaded.",
            files().map(|(labels, file)| (labels, u64::from(file.error.is_none()))),
        )?;

        let mut encoder = out.0.encode_descriptor(
            "fairlock_file_loaded_timestamp",
            "When the version of the file that is in use was loaded, as a Unix timestamp.",
            Some(&Unit::Seconds),
            MetricType::Gauge,
        )?;
        for (labels, file) in files() {
            let time = file.loaded_at.duration_since(UNIX_EPOCH);
            let seconds = time.unwrap_or_default().as_secs_f64();
            ConstGauge::new(seconds).encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn encode_process(&self, out: &mut Writer<'_>) -> Result<(), Error> {
        let process = &self.process;
        out.single(
            "process_cpu",
            "Total user and system CPU time.",
            Some(&Unit::Seconds),
            &ConstCounter::new(process.cpu_seconds),
        )?;
        out.single(
            "process_start_time",
            "Start time of the server, as a Unix timestamp.",
            Some(&Unit::Seconds),
            &ConstGauge::new(start_time(self.uptime).as_millis() as f64 / 1e3),
        )?;

        for (name, help, unit, value) in [
            (
                "process_resident_memory",
                "Resident memory size.",
                Some(&Unit::Bytes),
                process.resident_bytes,
            ),
            (
                "process_virtual_memory",
                "Virtual memory size.",
                Some(&Unit::Bytes),
                process.virtual_bytes,
            ),
            (
                "process_open_fds",
                "Open file descriptors.",
                None,
                process.open_fds,
            ),
            (
                "process_max_fds",
                "Limit on open file descriptors.",
                None,
                process.max_fds,
            ),
        ] {
            if let Some(value) = value {
                out.single(name, help, unit, &ConstGauge::new(value))?;
            }
        }
        Ok(())
    }
}

/// Returns the server's start time since the Unix epoch. Computing it for each scrape would make it
/// vary slightly, and alerts treat any change as a restart, so the first result is cached.
fn start_time(uptime: Duration) -> Duration {
    static START_TIME: OnceLock<Duration> = OnceLock::new();
    *START_TIME.get_or_init(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.unwrap_or_default().saturating_sub(uptime)
    })
}

/// Encodes metric families.
struct Writer<'a>(DescriptorEncoder<'a>);

impl Writer<'_> {
    /// Encodes a metric that has one sample and no labels.
    fn single(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        metric: &impl EncodeMetric,
    ) -> Result<(), Error> {
        let encoder = self
            .0
            .encode_descriptor(name, help, unit, metric.metric_type())?;
        metric.encode(encoder)
    }

    fn gauge(&mut self, name: &str, help: &str, value: u64) -> Result<(), Error> {
        self.single(name, help, None, &ConstGauge::new(value))
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) -> Result<(), Error> {
        self.single(name, help, None, &ConstCounter::new(value))
    }

    fn gauges<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = Sample<'a, u64, N>>,
    ) -> Result<(), Error> {
        self.family(
            name,
            help,
            None,
            MetricType::Gauge,
            samples,
            ConstGauge::new,
        )
    }

    fn counters<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = Sample<'a, u64, N>>,
    ) -> Result<(), Error> {
        self.family(
            name,
            help,
            None,
            MetricType::Counter,
            samples,
            ConstCounter::new,
        )
    }

    /// Encodes a metric with one sample per set of labels. `metric` wraps each value in its type.
    fn family<'a, V, M: EncodeMetric, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        kind: MetricType,
        samples: impl IntoIterator<Item = Sample<'a, V, N>>,
        metric: impl Fn(V) -> M,
    ) -> Result<(), Error> {
        let mut encoder = self.0.encode_descriptor(name, help, unit, kind)?;
        for (labels, value) in samples {
            metric(value).encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }

    /// Encodes a histogram in seconds, with a bucket bound of 2^n microseconds for each n in
    /// `powers`.
    fn histogram(
        &mut self,
        name: &str,
        help: &str,
        times: &Histogram,
        powers: std::ops::RangeInclusive<u32>,
    ) -> Result<(), Error> {
        let mut buckets: Vec<(f64, u64)> = Vec::new();
        // Counts below `powers` go into the first bucket, and counts above it into the `+Inf`
        // bucket.
        let mut carried = 0;
        for (power, count) in times.buckets() {
            carried += count;
            if powers.contains(&power) {
                let bound = 2_f64.powi(power.cast_signed()) / 1e6;
                buckets.push((bound, carried));
                carried = 0;
            }
        }
        buckets.push((f64::INFINITY, carried));

        let mut encoder =
            self.0
                .encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Histogram)?;
        encoder.encode_histogram::<NoLabelSet>(times.sum(), times.count(), &buckets, None)
    }
}
