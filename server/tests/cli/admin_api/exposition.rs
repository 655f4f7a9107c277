//! A strict OpenMetrics parser that panics on malformed input.

use std::collections::{BTreeMap, BTreeSet};

/// A help text of at most this many bytes is taken for a placeholder. The value is a rough guess.
const MAX_PLACEHOLDER_BYTES: usize = 10;
/// A histogram with fewer buckets is taken for a mistake. This is a rough guess too.
const MIN_BUCKETS: usize = 4;

/// The parsed response to one request for `/metrics`.
#[derive(Debug, Default)]
pub(super) struct Scrape {
    pub(super) families: BTreeMap<String, Family>,
    /// Values by series, such as `name{label="value"}`.
    pub(super) samples: BTreeMap<String, f64>,
}

/// The metadata of a metric. A field is empty if its line is missing.
#[derive(Debug, Default, Clone)]
pub(super) struct Family {
    pub(super) kind: String,
    pub(super) help: String,
    pub(super) unit: String,
    /// The family's keys in [`Scrape::samples`].
    series: BTreeSet<String>,
}

/// The number of a histogram's observations that are at most `bound`.
#[derive(Debug)]
struct Bucket {
    bound: f64,
    count: f64,
}

impl Scrape {
    pub(super) fn read(text: &str) -> Scrape {
        let body = text.strip_suffix("# EOF\n").expect("EOF marker");

        let mut scrape = Scrape::default();
        // The family that the latest metadata line described.
        let mut current = None;
        for line in body.lines() {
            assert!(!line.is_empty(), "an empty line");
            let Some(metadata) = line.strip_prefix("# ") else {
                let family = current.expect("a sample comes after its description");
                scrape.add_sample(family, line);
                continue;
            };

            let (keyword, rest) = metadata.split_once(' ').expect("a keyword");
            let (family, value) = rest.split_once(' ').expect("a name and a value");
            if current != Some(family) {
                scrape.add_family(family);
                current = Some(family);
            }
            scrape.add_metadata(family, keyword, value);
        }

        scrape.check_families();
        scrape
    }

    /// Returns the value of a series, which must exist.
    pub(super) fn value(&self, series: &str) -> f64 {
        let value = self.samples.get(series);
        *value.unwrap_or_else(|| panic!("missing {series} in {:#?}", self.samples))
    }

    fn add_family(&mut self, name: &str) {
        assert!(is_name(name), "invalid name {name}");
        let before = self.families.insert(name.to_owned(), Family::default());
        assert!(before.is_none(), "{name} is described in two places");
    }

    fn add_metadata(&mut self, name: &str, keyword: &str, value: &str) {
        let family = self.families.get_mut(name).expect("current family");
        assert!(
            family.series.is_empty(),
            "{name} is described after its samples"
        );

        let field = match keyword {
            "HELP" => &mut family.help,
            "TYPE" => &mut family.kind,
            "UNIT" => &mut family.unit,
            other => panic!("{other} is not a metadata keyword"),
        };
        assert!(field.is_empty(), "{name} has two {keyword} lines");
        value.clone_into(field);
    }

    fn add_sample(&mut self, family_name: &str, line: &str) {
        let (series, value) = line.rsplit_once(' ').expect("a value");
        let value: f64 = value.parse().unwrap_or_else(|_| panic!("{line}"));
        assert!(value.is_finite() && value >= 0.0, "{line}");

        let end_of_name = series.find('{').unwrap_or(series.len());
        let (name, labels) = series.split_at(end_of_name);
        if !labels.is_empty() {
            check_labels(labels);
        }

        // The name is that of the family, plus a suffix that suits its type.
        let family = self.families.get_mut(family_name).expect("current family");
        let suffix = name
            .strip_prefix(family_name)
            .unwrap_or_else(|| panic!("{name} does not belong to {family_name}"));
        let allowed: &[&str] = match family.kind.as_str() {
            "counter" => &["_total"],
            "gauge" => &[""],
            "histogram" => &["_bucket", "_sum", "_count"],
            other => panic!("{family_name} has the unknown type {other:?}"),
        };
        assert!(allowed.contains(&suffix), "{name} in a {}", family.kind);

        family.series.insert(series.to_owned());
        let before = self.samples.insert(series.to_owned(), value);
        assert!(before.is_none(), "{series} is duplicated");
    }

    /// Checks that each family has a sentence of help, and the unit that its name implies.
    fn check_families(&self) {
        for (name, family) in &self.families {
            let help = &family.help;
            assert!(help.len() > MAX_PLACEHOLDER_BYTES, "{name}: {help}");
            assert!(
                help.ends_with('.') && !help.ends_with(".."),
                "{name}: {help}"
            );

            let implied_unit = match name.rsplit_once('_') {
                Some((_, unit @ ("seconds" | "bytes"))) => unit,
                _ => "",
            };
            assert_eq!(family.unit, implied_unit, "{name}");

            if family.kind == "histogram" {
                self.check_histogram(name);
            }
        }
    }

    /// Checks that the buckets are distinct, cumulative and end with `+Inf`, and that the count and
    /// the sum exist.
    fn check_histogram(&self, name: &str) {
        let buckets = self.buckets(name);
        assert!(buckets.len() >= MIN_BUCKETS, "{name}: {buckets:?}");
        for pair in buckets.windows(2) {
            assert!(pair[0].bound < pair[1].bound, "{name}: {pair:?}");
            assert!(pair[0].count <= pair[1].count, "{name}: {pair:?}");
        }

        let last = buckets.last().expect("a bucket");
        assert_eq!(last.bound, f64::INFINITY, "{name}");
        assert_eq!(last.count, self.value(&format!("{name}_count")), "{name}");

        let sum = format!("{name}_sum");
        assert!(self.samples.contains_key(&sum), "missing {sum}");
    }

    /// Returns the buckets of a histogram, sorted by their bounds.
    fn buckets(&self, name: &str) -> Vec<Bucket> {
        let prefix = format!("{name}_bucket{{le=\"");
        let parse = |(series, &count): (&String, &f64)| {
            let bound = match series.strip_prefix(&prefix)?.strip_suffix("\"}")? {
                "+Inf" => f64::INFINITY,
                number => number.parse().expect("a bound"),
            };
            Some(Bucket { bound, count })
        };

        let mut buckets: Vec<Bucket> = self.samples.iter().filter_map(parse).collect();
        buckets.sort_by(|one, other| one.bound.total_cmp(&other.bound));
        buckets
    }

    /// Asserts that no counter decreased and no family disappeared or changed type.
    pub(super) fn assert_monotonic(&self, earlier: &Scrape) {
        for (name, before) in &earlier.families {
            let now = &self.families[name];
            assert_eq!(now.kind, before.kind, "{name}");
            assert_eq!(now.unit, before.unit, "{name}");
            if now.kind == "gauge" {
                continue;
            }

            for series in &before.series {
                let old = earlier.value(series);
                assert!(self.value(series) >= old, "{series} was {old}");
            }
        }
    }
}

/// Whether `name` is in snake case and starts with a letter.
fn is_name(name: &str) -> bool {
    let letters = name
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    letters && name.starts_with(|first: char| first.is_ascii_lowercase())
}

/// Checks the syntax of a label set, such as `{name="value",…}`.
fn check_labels(labels: &str) {
    let mut rest = labels.strip_prefix('{').expect("opening brace");
    loop {
        let (name, after) = rest.split_once("=\"").unwrap_or_else(|| panic!("{labels}"));
        assert!(is_name(name), "{labels}");

        rest = skip_label_value(after);
        let Some(more) = rest.strip_prefix(',') else {
            assert_eq!(rest, "}", "{labels}");
            return;
        };
        rest = more;
    }
}

/// Returns the text after a label value and its closing quote. Panics on an invalid escape.
fn skip_label_value(text: &str) -> &str {
    let mut rest = text;
    loop {
        let at = rest
            .find(['"', '\\'])
            .unwrap_or_else(|| panic!("no closing quote: {text}"));
        let (special, after) = rest[at..].split_at(1);
        if special == "\"" {
            return after;
        }
        rest = after
            .strip_prefix(['n', '\\', '"'])
            .unwrap_or_else(|| panic!("invalid escape: {text}"));
    }
}

#[test]
fn parser_rejects_malformed_input() {
    let valid = "# HELP a_seconds How long it took.\n\
                 # TYPE a_seconds gauge\n\
                 # UNIT a_seconds seconds\n\
                 a_seconds{b=\"c\\\"\"} 1\n\
                 # EOF\n";
    Scrape::read(valid);

    // Each replacement breaks one rule.
    for (from, to) in [
        // A required line is missing.
        ("# EOF\n", ""),
        ("# HELP a_seconds How long it took.\n", ""),
        ("# UNIT a_seconds seconds\n", ""),
        // A counter's sample lacks `_total`.
        (" gauge", " counter"),
        // A series appears twice.
        ("} 1\n", "} 1\na_seconds{b=\"c\\\"\"} 1\n"),
        // A value is not finite.
        ("} 1", "} NaN"),
        // A quote in a label is not escaped.
        ("c\\\"", "c\""),
        // A sample belongs to another family.
        ("a_seconds{", "other{"),
    ] {
        let text = valid.replacen(from, to, 1);
        assert_ne!(text, valid);
        assert!(
            std::panic::catch_unwind(|| Scrape::read(&text)).is_err(),
            "{text}"
        );
    }
}
