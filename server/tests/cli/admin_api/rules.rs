//! Checks that the series in `docs/operations.md` and the alert rules exist in a real scrape.

use super::{AdminServer, Scrape, hold};
use fairlock_test_support::{TempDir, certificates, free_address};

/// A series selector, as `(name, [(label, operator, value)])`.
type Selector<'a> = (&'a str, Vec<(&'a str, &'a str, &'a str)>);

/// Extracts the selectors that start with `fairlock_` or `process_`, skipping file names.
fn series(text: &str) -> Vec<Selector<'_>> {
    let mut found = Vec::new();
    let is_part = |ch: char| ch.is_ascii_lowercase() || ch.is_ascii_digit() || ch == '_';
    for begin in ["fairlock_", "process_"] {
        for (at, _) in text.match_indices(begin) {
            let before = text[..at].chars().next_back().unwrap_or(' ');
            if is_part(before) || "/-.".contains(before) {
                continue;
            }

            let rest = &text[at..];
            let end = rest.find(|ch| !is_part(ch)).unwrap_or(rest.len());
            let (name, rest) = rest.split_at(end);
            let labels = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let labels = labels.map_or(Vec::new(), |(labels, _)| {
                labels.split(',').map(|one| label(one.trim())).collect()
            });
            found.push((name, labels));
        }
    }
    found
}

/// `name="value"`, with any of the four operators.
fn label(text: &str) -> (&str, &str, &str) {
    let at = text.find(['=', '!']).unwrap_or_else(|| panic!("{text}"));
    let (name, rest) = text.split_at(at);
    let operator = rest.split('"').next().unwrap_or_default();
    (name, operator, rest[operator.len()..].trim_matches('"'))
}

/// Whether the selector matches, ignoring labels that Prometheus adds.
fn has(scrape: &Scrape, (name, labels): &Selector<'_>) -> bool {
    let mut labels = labels
        .iter()
        .filter(|(label, ..)| *label != "job" && *label != "instance");
    has_family(scrape, name) && labels.all(|label| has_label(scrape, name, *label))
}

/// Whether `name` is that of a family, with a suffix that suits the family's type.
fn has_family(scrape: &Scrape, name: &str) -> bool {
    let suffixes = [
        ("", "gauge"),
        ("_total", "counter"),
        ("_bucket", "histogram"),
        ("_sum", "histogram"),
        ("_count", "histogram"),
    ];
    suffixes.into_iter().any(|(suffix, kind)| {
        name.strip_suffix(suffix)
            .and_then(|family| scrape.families.get(family))
            .is_some_and(|family| family.kind == kind)
    })
}

/// Whether the series `name` has a sample for each of the label's alternative values.
fn has_label(scrape: &Scrape, name: &str, (label, operator, values): (&str, &str, &str)) -> bool {
    // Only a regular expression can have alternatives.
    if values.contains('|') && !operator.ends_with('~') {
        return false;
    }

    let prefix = format!("{name}{{");
    values.split('|').all(|value| {
        let pair = format!("{label}=\"{value}\"");
        let mut samples = scrape.samples.keys();
        samples.any(|sample| sample.starts_with(&prefix) && sample.contains(&pair))
    })
}

#[test]
fn documented_metrics_exist() {
    // Some series exist only with TLS, or only in Raft mode.
    let dir = TempDir::new("rules");
    certificates::write_all(dir.path());
    let certificate = dir.file("server.pem");
    let key = dir.file("server.key");
    let tls = [
        "--tls-cert",
        &certificate,
        "--tls-key",
        &key,
        "--admin",
        "127.0.0.1:0",
    ];
    let tls = AdminServer::start(&tls, &[]).scrape();

    let server = AdminServer::single();
    // Request counters appear only after the first request.
    hold(&mut server.client(), b"k");
    let scrape = server.scrape();

    let peers = [(); 2].map(|()| free_address().to_string());
    let raft = super::raft::start(&dir, &peers, 0).scrape();

    let rules = include_str!("../../../../packaging/helm/files/prometheus-rules.yaml");
    let operations = include_str!("../../../../docs/operations.md");
    for text in [rules, operations] {
        let selectors = series(text);
        // Finding few selectors would mean that the extraction is broken.
        assert!(selectors.len() >= 20, "only {selectors:?}");
        for one in &selectors {
            assert!(
                [&scrape, &raft, &tls].iter().any(|scrape| has(scrape, one)),
                "missing {one:?}"
            );
        }
    }
}

#[test]
fn all_limits_are_documented() {
    let scrape = AdminServer::single().scrape();
    let operations = include_str!("../../../../docs/operations.md");
    let limits = scrape
        .samples
        .keys()
        .filter(|series| series.starts_with("fairlock_limits_reached_total{"));

    let mut count = 0;
    for series in limits {
        let limit = series.split('"').nth(1).expect("a label value");
        assert!(operations.contains(&format!("\n| `{limit}` |")), "{series}");
        count += 1;
    }

    assert_eq!(
        count,
        fairlock::__internal::engine::metrics::Limit::ALL.len()
    );
}

#[test]
fn matcher_detects_missing_series() {
    let scrape = AdminServer::single().scrape();
    for (text, exists) in [
        ("sum(fairlock_role{role=\"active\"}) < 1", true),
        (
            "fairlock_limits_reached_total{limit!~\"max_memory|max_connections\"}",
            true,
        ),
        ("rate(fairlock_wait_seconds_bucket[5m])", true),
        // Unknown label values.
        ("fairlock_role{role=\"acting\"}", false),
        (
            "fairlock_limits_reached_total{limit=~\"max_memory|max_locks\"}",
            false,
        ),
        // A counter and a histogram without their suffixes, and a truncated name.
        ("fairlock_limits_reached{limit=\"max_memory\"}", false),
        ("fairlock_wait_seconds", false),
        ("process_start_time", false),
    ] {
        let selectors = series(text);
        assert_eq!(selectors.len(), 1, "{text}");
        assert_eq!(has(&scrape, &selectors[0]), exists, "{text}");
    }

    assert!(series("credentials_file: /etc/prometheus/fairlock_admin_secret").is_empty());
}
