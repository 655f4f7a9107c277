//! Benchmark results, formatted as a table or JSON.

use super::host::Noise;
use super::stats::Measurements;
use super::workload::{Kind, Workload};
use crate::text::TextTable;
use indicatif::HumanCount;
use serde::Serialize;
use std::io::{self, Write};

#[derive(Serialize)]
struct BenchReport<'a> {
    server: &'a str,
    interrupted: bool,
    workloads: Vec<Row>,
}

/// The results of one workload.
#[derive(Serialize)]
struct Row {
    name: &'static str,
    /// The measured interval: request to reply, or planned start, release or expiry to grant.
    latency_kind: &'static str,
    connections: u32,
    depth: u32,
    seconds: f64,
    pairs: u64,
    pairs_per_second: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    seconds_behind: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    latency_us: Option<Latency>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes_per_entry: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    early_expiries: Option<u64>,
    noise: NoiseRow,
    #[serde(skip_serializing_if = "Option::is_none")]
    fairness: Option<Fairness>,
}

#[derive(Serialize)]
struct Latency {
    p50: f64,
    p90: f64,
    p99: f64,
    p999: f64,
    max: f64,
}

/// [`Noise`], in percent.
#[derive(Serialize)]
struct NoiseRow {
    reliable: bool,
    reasons: Vec<String>,
    other_cpu_percent: Option<f64>,
    steal_percent: Option<f64>,
}

impl NoiseRow {
    fn new(noise: &Noise) -> NoiseRow {
        let percent = |share: Option<f64>| share.map(|share| (share * 1000.0).round() / 10.0);
        let reasons = noise.reasons();
        NoiseRow {
            reliable: reasons.is_empty(),
            reasons,
            other_cpu_percent: percent(noise.other_cpu),
            steal_percent: percent(noise.steal),
        }
    }
}

/// The distribution of hot-key grants among workers.
#[derive(Serialize)]
struct Fairness {
    workers: usize,
    min_grants: u64,
    max_grants: u64,
}

impl Fairness {
    /// Summarizes the number of `grants` of each worker. Returns `None` if the list is empty.
    fn new(grants: &[u64]) -> Option<Fairness> {
        Some(Fairness {
            workers: grants.len(),
            min_grants: *grants.iter().min()?,
            max_grants: *grants.iter().max()?,
        })
    }
}

impl Row {
    fn new(workload: &Workload, stats: &Measurements) -> Row {
        let seconds = stats.time.as_secs_f64();
        let micros = |quantile| stats.latency.value_at_quantile(quantile) as f64 / 1000.0;

        Row {
            name: workload.name,
            latency_kind: latency_kind(workload),
            connections: workload.connections,
            depth: workload.depth,
            seconds,
            pairs: stats.pairs,
            pairs_per_second: (stats.pairs as f64 / seconds.max(1e-9)).round(),
            seconds_behind: stats.lag.map(|lag| lag.as_secs_f64()),
            latency_us: (!stats.latency.is_empty()).then(|| Latency {
                p50: micros(0.5),
                p90: micros(0.9),
                p99: micros(0.99),
                p999: micros(0.999),
                max: stats.latency.max() as f64 / 1000.0,
            }),
            bytes_per_entry: stats.bytes_per_entry.map(f64::round),
            early_expiries: (workload.kind == Kind::Expiry).then_some(stats.early_expiries),
            noise: NoiseRow::new(&stats.noise),
            fairness: Fairness::new(&stats.grants),
        }
    }
}

fn latency_kind(workload: &Workload) -> &'static str {
    if workload.rate.is_some() {
        return "plan_to_grant";
    }

    match workload.kind {
        Kind::Uncontended | Kind::Held => "request",
        Kind::HotKey | Kind::Queue => "release_to_grant",
        Kind::Expiry => "expiry_delay",
    }
}

/// Writes the results as one JSON document.
pub(super) fn json(
    out: &mut impl Write,
    server: &str,
    results: &[(&Workload, Measurements)],
) -> io::Result<()> {
    let report = BenchReport {
        server,
        interrupted: results.iter().any(|(_, stats)| stats.interrupted),
        workloads: rows(results),
    };
    serde_json::to_writer_pretty(&mut *out, &report)?;
    writeln!(out)
}

/// Writes the results as a table, followed by notes and warnings.
pub(super) fn table(out: &mut impl Write, results: &[(&Workload, Measurements)]) -> io::Result<()> {
    let mut table = TextTable::new([
        "WORKLOAD",
        ">CONNECTIONS",
        ">DEPTH",
        ">PAIRS/S",
        ">P50 µs",
        ">P90",
        ">P99",
        ">P99.9",
        ">MAX",
        "LATENCY",
        "BYTES/ENTRY",
    ]);

    let rows = rows(results);
    for row in &rows {
        let latency = |field: fn(&Latency) -> f64| match &row.latency_us {
            Some(latency) => format!("{:.1}", field(latency)),
            None => "-".to_owned(),
        };
        table.push([
            row.name.to_owned(),
            row.connections.to_string(),
            row.depth.to_string(),
            HumanCount(row.pairs_per_second as u64).to_string(),
            latency(|latency| latency.p50),
            latency(|latency| latency.p90),
            latency(|latency| latency.p99),
            latency(|latency| latency.p999),
            latency(|latency| latency.max),
            row.latency_kind.to_owned(),
            row.bytes_per_entry
                .map_or_else(|| "-".to_owned(), |bytes| bytes.to_string()),
        ]);
    }
    table.write(out)?;

    write_notes(out, &rows)?;
    if results.iter().any(|(_, stats)| stats.interrupted) {
        writeln!(
            out,
            "interrupted: results for the last workload are partial"
        )?;
    }
    Ok(())
}

/// Writes the fairness of the hot-key workload, and warnings about unreliable results.
fn write_notes(out: &mut impl Write, rows: &[Row]) -> io::Result<()> {
    for fairness in rows.iter().filter_map(|row| row.fairness.as_ref()) {
        writeln!(
            out,
            "hot-key fairness: {} workers, {} to {} grants each",
            fairness.workers,
            HumanCount(fairness.min_grants),
            HumanCount(fairness.max_grants)
        )?;
    }

    for row in rows {
        // A lag of up to 5% of the duration is tolerated.
        let max_lag = row.seconds / 20.0;
        if let Some(lag) = row.seconds_behind
            && lag > max_lag
        {
            writeln!(
                out,
                "warning: rate not sustained: {lag:.2}s behind schedule"
            )?;
        }
    }

    for row in rows.iter().filter(|row| !row.noise.reliable) {
        writeln!(
            out,
            "warning: results for `{}` are unreliable: {}",
            row.name,
            row.noise.reasons.join(", ")
        )?;
    }
    Ok(())
}

fn rows(results: &[(&Workload, Measurements)]) -> Vec<Row> {
    results
        .iter()
        .map(|(workload, stats)| Row::new(workload, stats))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::WorkloadName;
    use std::time::Duration;

    #[test]
    fn computes_percentiles() {
        let workload = Workload::from(WorkloadName::HotKey);

        // One sample of each latency from 1 to 1000 microseconds.
        let mut stats = Measurements::new();
        for micros in 1..=1000 {
            stats.record(Duration::from_micros(micros));
        }
        stats.pairs = 1000;
        stats.time = Duration::from_millis(500);
        stats.grants = vec![499, 501];

        let row = Row::new(&workload, &stats);

        let latency = row.latency_us.as_ref().expect("latency");
        // Allow 0.2%, because the histogram rounds its samples.
        let near = |value: f64, expected: f64| (value / expected - 1.0).abs() < 0.002;
        assert!(near(latency.p50, 500.0), "{}", latency.p50);
        assert!(near(latency.p99, 990.0), "{}", latency.p99);
        assert!(near(latency.max, 1000.0), "{}", latency.max);
        assert!(
            near(row.pairs_per_second, 2000.0),
            "{}",
            row.pairs_per_second
        );

        let fairness = row.fairness.expect("fairness");
        assert_eq!((fairness.min_grants, fairness.max_grants), (499, 501));
    }
}
