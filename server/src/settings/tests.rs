//! The settings loader: precedence, error messages, redaction of values, and the sample file.

use super::*;

const SAMPLE: &str = include_str!("../../../fairlock.sample.toml");

/// Merges values without run-time defaults, such as the data directory.
fn load(values: Vec<GivenValue>) -> Result<Settings, Failure> {
    merge(values, |_| Ok(()))
}

/// Loads `text` as the file `f.toml`, and returns the settings or the error message.
fn load_file(text: &str) -> Result<Settings, String> {
    parse_file(Path::new("f.toml"), text)
        .and_then(load)
        .map_err(|failure| failure.message)
}

fn given(source: SettingSource, name: &'static str, text: &str) -> GivenValue {
    GivenValue {
        name,
        text: text.to_owned(),
        source,
    }
}

fn in_file(line: usize) -> SettingSource {
    let path = PathBuf::from("f.toml");
    SettingSource::File { path, line }
}

/// Turns `# name = value` into an assignment, and returns any other line unchanged.
fn uncomment(line: &str) -> &str {
    let Some(comment) = line.strip_prefix("# ") else {
        return line;
    };
    match comment.split_once(" = ") {
        Some((name, _)) if !name.contains(' ') => comment,
        _ => line,
    }
}

#[test]
fn debug_redacts_values() {
    let value = given(SettingSource::Environment, "secret", "open sesame");
    let shown = format!("{value:?}");
    assert!(
        shown.contains("secret") && !shown.contains("sesame"),
        "{shown}"
    );
}

#[test]
fn sample_matches_defaults() {
    assert_eq!(load_file(SAMPLE).as_ref(), Ok(&Settings::default()));

    // The sample's assignments are commented out.
    let lines: Vec<&str> = SAMPLE.lines().map(uncomment).collect();
    let values =
        parse_file(Path::new("fairlock.sample.toml"), &lines.join("\n")).expect("a valid sample");

    // Each public setting appears once, with its default if it has one.
    let defaults = Settings::default();
    let public = SETTINGS.iter().filter(|setting| !setting.hidden);
    for setting in public.clone() {
        let shown = values
            .iter()
            .find(|value| value.name == setting.name)
            .unwrap_or_else(|| panic!("the sample lacks {}", setting.name));
        if let Some(default) = defaults.show(setting.name) {
            // Parse the value, because the sample may spell it in another unit.
            let mut copy = Settings::default();
            copy.set(setting.name, &shown.text)
                .expect("a valid default");
            assert_eq!(copy.show(setting.name), Some(default), "{}", setting.name);
        }
    }

    assert_eq!(values.len(), public.count());
}

#[test]
fn file_errors_give_location_and_hint() {
    for (text, expected) in [
        (
            "\nlisen = \"127.0.0.1:1\"",
            "f.toml, line 2: unknown setting lisen; did you mean listen?",
        ),
        (
            "data-dir = \"x\"",
            "f.toml, line 1: unknown setting data-dir; did you mean data_dir?",
        ),
        (
            "[server]\nlisten = \"x\"",
            "f.toml, line 1: unknown setting server",
        ),
        (
            "listen = 7420",
            "f.toml, line 1: listen must be a quoted string",
        ),
        (
            "peers = [\"a:1\", \"b:1\"]",
            "f.toml, line 1: peers must be one quoted string, with commas between the addresses",
        ),
        (
            "max_connections = \"5\"",
            "f.toml, line 1: max_connections must be an integer, without quotes",
        ),
        (
            "ephemeral = 1",
            "f.toml, line 1: ephemeral must be true or false, without quotes",
        ),
        (
            "max_lease = true",
            "f.toml, line 1: max_lease must be a number of seconds, or a string such as \"5m\"",
        ),
    ] {
        assert_eq!(load_file(text), Err(expected.to_owned()));
    }

    // Only a value that lacks its quotes gets the hint.
    for (text, expect_hint) in [
        ("listen = 127.0.0.1:7450", true),
        ("data_dir = /var/lib/fairlock", true),
        ("max_output_buffer = 8MiB", true),
        ("journal_sync = batch", true),
        ("max_connections = 5x", false),
        ("listen = \"127.0.0.1:7450", false),
    ] {
        let message = load_file(text).expect_err(text);
        let has_hint = message.ends_with("; strings must be quoted");
        assert_eq!(has_hint, expect_hint, "{text}: {message}");
    }

    // All other errors have a location too.
    for text in [
        "max_lease = nan",
        "max_lease = inf",
        "max_lease = -1",
        "max_lease = 0",
        "max_connections = -1",
        "max_connections = 0",
        "max_connections = 99999999999999999999",
        "listen = \"nowhere\"",
        // A public address requires authentication.
        "listen = \"0.0.0.0:7420\"",
        // Invalid TOML.
        "listen = ",
        "listen = \"127.0.0.1:1\"\nlisten = \"127.0.0.1:2\"",
        // Settings that exclude each other.
        "ephemeral = true\ndata_dir = \"x\"",
        "secret = \"x\"\nsecret_file = \"y\"",
    ] {
        let message = load_file(text).expect_err(text);
        assert!(message.starts_with("f.toml, line "), "{text}: {message}");
    }
}

#[test]
fn arguments_override_environment_which_overrides_file() {
    let settings = load(vec![
        given(SettingSource::Argument, "max_connections", "3"),
        given(SettingSource::Environment, "max_connections", "2"),
        given(SettingSource::Environment, "max_lease", "2"),
        given(in_file(1), "max_connections", "1"),
        given(in_file(2), "max_lease", "1"),
        given(in_file(3), "drain_timeout", "1"),
    ])
    .expect("no conflict");

    assert_eq!(settings.max_connections, 3);
    assert_eq!(settings.max_lease.as_secs(), 2);
    assert_eq!(settings.drain_timeout.as_secs(), 1);
}

/// Only a value in the file that another source changes is reported, with the source that wins.
#[test]
fn reports_overrides_without_values() {
    let lines = overridden(&[
        given(in_file(1), "listen", "127.0.0.1:1"),
        given(in_file(2), "max_connections", "1"),
        given(in_file(3), "sync_standbys", "1"),
        given(in_file(4), "secret", "sesame"),
        given(SettingSource::Environment, "listen", "127.0.0.1:2"),
        given(SettingSource::Argument, "listen", "127.0.0.1:3"),
        given(SettingSource::Environment, "max_connections", "1"),
        given(SettingSource::Environment, "secret_file", "x"),
    ]);

    assert_eq!(
        lines,
        [
            "--listen overrides f.toml, line 1: listen",
            "FAIRLOCK_SECRET_FILE overrides f.toml, line 4: secret",
        ]
    );
}

/// `data_dir` and `ephemeral` exclude each other, so the one from the higher source must win.
#[test]
fn higher_source_wins_between_alternatives() {
    let settings = load(vec![
        given(SettingSource::Environment, "data_dir", "/somewhere"),
        given(SettingSource::Argument, "ephemeral", "true"),
    ])
    .expect("the argument wins");
    assert!(settings.ephemeral && settings.data_dir.is_none());

    let settings = load(vec![
        given(SettingSource::Environment, "ephemeral", "true"),
        given(SettingSource::Argument, "data_dir", "/somewhere"),
    ])
    .expect("the argument wins");
    assert!(!settings.ephemeral && settings.data_dir.is_some());

    let failure = load(vec![
        given(SettingSource::Argument, "data_dir", "/somewhere"),
        given(SettingSource::Argument, "ephemeral", "true"),
    ])
    .expect_err("two arguments conflict");
    assert!(
        failure.message.starts_with("--ephemeral is `true`: "),
        "{}",
        failure.message
    );
}
