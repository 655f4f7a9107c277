//! Compares the metrics in `docs/monitoring.md` and the alert rules with a real scrape.

use super::{AdminServer, Scrape, hold};
use fairlock::__internal::engine::metrics::Limit;
use fairlock_test_support::{TempDir, certificates, free_address};

const ALERT_RULES: &str = include_str!("../../../../packaging/helm/files/prometheus-rules.yaml");
const MONITORING: &str = include_str!("../../../../docs/monitoring.md");

/// A PromQL series selector, such as `fairlock_role{role="active"}`.
#[derive(Debug)]
struct Selector<'a> {
    name: &'a str,
    matchers: Vec<LabelMatcher<'a>>,
}

/// A condition on a label, such as `limit=~"max_memory|max_connections"`.
#[derive(Debug)]
struct LabelMatcher<'a> {
    label: &'a str,
    /// One of `=`, `!=`, `=~` and `!~`.
    operator: &'a str,
    value: &'a str,
}

/// Extracts the selectors that start with `fairlock_` or `process_`, skipping file names.
fn find_selectors(text: &str) -> Vec<Selector<'_>> {
    let mut selectors = Vec::new();
    for prefix in ["fairlock_", "process_"] {
        for (at, _) in text.match_indices(prefix) {
            let before = text[..at].chars().next_back().unwrap_or(' ');
            let is_inside_name = is_name_char(before);
            let is_inside_path = "/-.".contains(before);
            if !is_inside_name && !is_inside_path {
                selectors.push(Selector::parse(&text[at..]));
            }
        }
    }
    selectors
}

fn is_name_char(ch: char) -> bool {
    ch.is_ascii_lowercase() || ch.is_ascii_digit() || ch == '_'
}

impl<'a> Selector<'a> {
    /// Parses the selector at the start of `text`.
    fn parse(text: &'a str) -> Self {
        let end = text.find(|ch| !is_name_char(ch)).unwrap_or(text.len());
        let (name, rest) = text.split_at(end);

        let matchers = match rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
            Some((list, _)) => list.split(',').map(LabelMatcher::parse).collect(),
            None => Vec::new(),
        };
        Selector { name, matchers }
    }

    /// Whether `scrape` has the series and every label value that the selector names.
    fn exists_in(&self, scrape: &Scrape) -> bool {
        // Prometheus adds `job` and `instance` itself.
        let mut matchers = self
            .matchers
            .iter()
            .filter(|matcher| !["job", "instance"].contains(&matcher.label));
        has_family(scrape, self.name)
            && matchers.all(|matcher| matcher.exists_in(scrape, self.name))
    }
}

impl<'a> LabelMatcher<'a> {
    fn parse(text: &'a str) -> Self {
        let text = text.trim();
        let at = text.find(['=', '!']).unwrap_or_else(|| panic!("{text}"));
        let (label, rest) = text.split_at(at);
        let operator = rest.split('"').next().unwrap_or_default();
        let value = rest[operator.len()..].trim_matches('"');
        LabelMatcher {
            label,
            operator,
            value,
        }
    }

    /// Whether the series `name` has a sample for each alternative of the value.
    fn exists_in(&self, scrape: &Scrape, name: &str) -> bool {
        // Only a regular expression can have alternatives.
        if self.value.contains('|') && !self.operator.ends_with('~') {
            return false;
        }

        let prefix = format!("{name}{{");
        self.value.split('|').all(|value| {
            let pair = format!("{}=\"{value}\"", self.label);
            let mut samples = scrape.samples.keys();
            samples.any(|sample| sample.starts_with(&prefix) && sample.contains(&pair))
        })
    }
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

#[test]
fn documented_metrics_exist() {
    /// A rough lower bound for each file. Finding fewer means that the extraction is broken.
    const MIN_SELECTORS: usize = 20;

    // Some series exist only with TLS.
    let dir = TempDir::new("rules");
    certificates::write_all(dir.path());
    let certificate = dir.file("server.pem");
    let key = dir.file("server.key");
    let arguments = [
        "--tls-cert",
        &certificate,
        "--tls-key",
        &key,
        "--admin",
        "127.0.0.1:0",
    ];
    let tls = AdminServer::start(&arguments, &[]).scrape();

    // Request counters appear only after the first request.
    let server = AdminServer::single();
    hold(&mut server.client(), b"k");
    let single = server.scrape();

    // Some series exist only in Raft mode. They appear even though the peer never starts.
    let peers = [free_address().to_string(), free_address().to_string()];
    let raft = super::raft::start(&dir, &peers, 0).scrape();

    for text in [ALERT_RULES, MONITORING] {
        let selectors = find_selectors(text);
        assert!(selectors.len() >= MIN_SELECTORS, "only {selectors:?}");
        for selector in &selectors {
            let scrapes = [&single, &raft, &tls];
            assert!(
                scrapes.iter().any(|scrape| selector.exists_in(scrape)),
                "missing {selector:?}"
            );
        }
    }
}

#[test]
fn all_limits_are_documented() {
    let scrape = AdminServer::single().scrape();
    let counters: Vec<&String> = scrape
        .samples
        .keys()
        .filter(|series| series.starts_with("fairlock_limits_reached_total{"))
        .collect();
    assert_eq!(counters.len(), Limit::ALL.len());

    // Each limit has a row in a table.
    for series in counters {
        let limit = series.split('"').nth(1).expect("a label value");
        assert!(MONITORING.contains(&format!("\n| `{limit}` |")), "{series}");
    }
}

/// If the helpers above accepted everything, `documented_metrics_exist` could not fail.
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
        let selectors = find_selectors(text);
        assert_eq!(selectors.len(), 1, "{text}");
        assert_eq!(selectors[0].exists_in(&scrape), exists, "{text}");
    }

    // A file name is not a selector.
    let file_name = "credentials_file: /etc/prometheus/fairlock_admin_secret";
    assert!(find_selectors(file_name).is_empty());
}
