//! Parsing and validation of the server settings.

use super::*;
use crate::server::error::ServerError;
use fairlock_protocol::limits::SECRET_BYTES;

/// Applies `change` to the default settings, and returns the error from `Settings::check`.
fn refused(change: impl FnOnce(&mut Settings)) -> SettingError {
    let mut settings = Settings::default();
    change(&mut settings);
    settings.check().expect_err("invalid settings")
}

#[test]
fn defaults_round_trip_and_have_help() {
    let defaults = Settings::default();
    defaults.check().expect("valid settings");

    let mut copy = Settings::default();
    for setting in SETTINGS {
        if let Some(text) = defaults.show(setting.name) {
            copy.set(setting.name, &text).expect("valid settings");
        }
        assert!(!setting.help.trim().is_empty());
    }

    assert_eq!(copy, defaults);
}

/// The timers of a cluster, in milliseconds.
#[derive(PartialEq, Debug)]
struct TimersMs {
    heartbeat_interval: u64,
    preempt_delay: u64,
    discovery_timeout: u64,
    failover_wait: u64,
}

impl TimersMs {
    fn of(settings: &Settings) -> TimersMs {
        let timing = settings.timing();
        TimersMs {
            heartbeat_interval: timing.heartbeat_interval.0,
            preempt_delay: timing.preempt_delay.0,
            discovery_timeout: timing.discovery_timeout.0,
            failover_wait: timing.failover_wait_timeout().0,
        }
    }
}

#[test]
fn timers_follow_failure_timeout() {
    // The heartbeat interval, the preempt delay and the failover wait are 1/4, 2 and 5 times the
    // failure timeout. The discovery timeout is independent of it, and defaults to 30 s.
    let mut settings = Settings::default();
    settings.set("failure_timeout", "4").expect("valid setting");
    let mut expected = TimersMs {
        heartbeat_interval: 1000,
        preempt_delay: 8000,
        discovery_timeout: 30_000,
        failover_wait: 20_000,
    };
    assert_eq!(TimersMs::of(&settings), expected);

    settings
        .set("discovery_timeout", "1m")
        .expect("valid setting");
    expected.discovery_timeout = 60_000;
    assert_eq!(TimersMs::of(&settings), expected);

    // The default failure timeout is 1 s.
    let mut settings = Settings::default();
    let mut expected = TimersMs {
        heartbeat_interval: 250,
        preempt_delay: 2000,
        discovery_timeout: 30_000,
        failover_wait: 5000,
    };
    assert_eq!(TimersMs::of(&settings), expected);

    // With TLS, the preempt delay is at least `RECONNECT_WINDOW` (4 s).
    settings.set("tls_cert", "node.pem").expect("valid setting");
    expected.preempt_delay = 4000;
    assert_eq!(TimersMs::of(&settings), expected);
}

#[test]
fn public_admin_requires_secret() {
    let error = refused(|settings| settings.admin = Some("0.0.0.0:0".to_owned()));
    assert_eq!(error.name, "admin");
    assert!(error.expected.contains("admin_secret_file"), "{error}");

    // The client secret does not protect the admin endpoint.
    let error = refused(|settings| {
        settings.admin = Some("0.0.0.0:0".to_owned());
        settings.secret = Some(Secret::new("x"));
    });
    assert_eq!(error.name, "admin");

    // The endpoint is off by default.
    let mut settings = Settings::default();
    assert!(settings.admin_addresses().is_ok_and(|none| none.is_empty()));

    // With its own secret, it may be public.
    settings.admin = Some("0.0.0.0:0".to_owned());
    settings.admin_secret = Some(Secret::new("x"));
    settings.check().expect("valid settings");
}

#[test]
fn parses_values_and_hides_the_secret() {
    let mut settings = Settings::default();
    for (name, text) in [
        ("listen", "[::1]:0"),
        ("max_lease", "0.5"),
        ("max_output_buffer", "1MiB"),
        ("busy_poll", "50"),
        ("insecure", "true"),
        ("secret", "open sesame"),
    ] {
        settings.set(name, text).expect(name);
    }

    assert_eq!(settings.listen_address(), "[::1]:0");
    assert_eq!(settings.max_lease, Duration::from_millis(500));
    assert_eq!(settings.max_output_buffer, ByteSize(1 << 20));
    assert_eq!(settings.busy_poll, 50);
    assert!(settings.insecure);

    settings.check().expect("valid settings");
    assert_eq!(settings.show("secret"), None);

    // A derived `Debug` would print the secret as a list of byte values.
    let debug = format!("{settings:?}");
    let byte_values = format!("{:?}", b"open sesame");
    assert!(!debug.contains("sesame"), "{debug}");
    assert!(!debug.contains(&byte_values), "{debug}");
}

#[test]
fn parse_error_names_setting_and_value() {
    let mut settings = Settings::default();
    for (name, text) in [
        ("max_connections", "many"),
        ("max_connections", "-1"),
        ("max_lease", "NaN"),
        ("max_lease", "-1"),
        ("max_lease", "inf"),
        ("max_lease", "1e300"),
        ("max_output_buffer", "8 apples"),
        ("max_output_buffer", "99999999999999999999GiB"),
        ("ephemeral", "perhaps"),
        ("data_dir", ""),
    ] {
        let error = settings.set(name, text).expect_err(text);
        assert_eq!((error.name.as_str(), error.value.as_str()), (name, text));
        assert!(!error.expected.is_empty());
    }

    // A rejected value changes nothing.
    assert_eq!(settings, Settings::default());
}

#[test]
fn rejects_invalid_settings() {
    /// Asserts that `change` causes an error about the setting `name`.
    #[track_caller]
    fn rejects(name: &str, change: impl FnOnce(&mut Settings)) {
        let error = refused(change);
        assert_eq!(error.name, name, "{error}");
    }

    // A public address needs authentication.
    rejects("listen", |s| s.listen = Some("0.0.0.0:0".into()));
    rejects("listen", |s| s.listen = Some("[::]:0".into()));

    // Malformed addresses.
    rejects("listen", |s| s.listen = Some("localhost".into()));
    rejects("listen", |s| s.listen = Some("::1:7420".into()));
    rejects("listen", |s| s.listen = Some("127.0.0.1:99999".into()));
    rejects("advertise", |s| s.advertise = Some("nowhere".into()));
    rejects("admin", |s| s.admin = Some("nowhere".into()));

    // Values out of range. Both sizes must be at least 64 KiB, and `busy_poll` at most 1 s, in µs.
    rejects("max_memory", |s| s.max_memory = Some(ByteSize(256)));
    rejects("max_output_buffer", |s| s.max_output_buffer = ByteSize(1));
    rejects("busy_poll", |s| s.busy_poll = 2_000_000);
    rejects("max_lease", |s| s.max_lease = Duration::ZERO);
    rejects("max_connections", |s| s.max_connections = 0);

    // A secret that is empty or too long.
    let too_long = Secret::new([b'x'; SECRET_BYTES + 1]);
    rejects("secret", |s| s.secret = Some(Secret::new("")));
    rejects("secret", |s| s.secret = Some(too_long));

    // Settings that exclude each other.
    rejects("ephemeral", |s| {
        s.ephemeral = true;
        s.data_dir = Some("x".into());
    });
    rejects("secret_file", |s| {
        s.secret = Some(Secret::new("x"));
        s.secret_file = Some("x".into());
    });
    rejects("admin_secret_file", |s| {
        s.admin_secret = Some(Secret::new("x"));
        s.admin_secret_file = Some("y".into());
    });
}

#[test]
fn rejects_invalid_cluster() {
    // A cluster of three nodes. The `-` keeps the position of a node that was removed.
    let good = Settings {
        peers: Some("127.0.0.1:1,b:1,-,c:1".into()),
        node: Some("127.0.0.1:1".into()),
        ..Settings::default()
    };
    good.check().expect("valid settings");
    assert_eq!(good.listen_address(), "127.0.0.1:1");

    // Asserts that `change` to that cluster causes an error about `name` that mentions `reason`.
    let rejects = |name: &str, reason: &str, change: fn(&mut Settings)| {
        let mut settings = good.clone();
        change(&mut settings);
        let error = settings.check().expect_err(reason);
        assert_eq!(error.name, name, "{error}");
        assert!(error.expected.contains(reason), "{error}");
    };

    // `node` and `peers` must agree.
    rejects("node", "must be one of `peers`", |s| {
        s.node = Some("d:1".into())
    });
    rejects("node", "required when `peers` is set", |s| s.node = None);
    rejects("node", "requires `peers`", |s| s.peers = None);

    // Duplicate or malformed addresses.
    rejects("peers", "twice", |s| {
        s.peers = Some("127.0.0.1:1,b:1,b:1".into())
    });
    rejects("peers", "not an address", |s| {
        s.peers = Some("127.0.0.1:1,b".into())
    });
    rejects("peers", "malformed IPv6", |s| {
        s.peers = Some("127.0.0.1:1,[::1%1]:1".into())
    });
    rejects("advertise", "malformed IPv6", |s| {
        s.advertise = Some("[::1%1]:1".into())
    });

    // Values beyond the limits that the errors state.
    rejects("advertise", "255 bytes", |s| {
        // The port is valid, but has 300 digits with its leading zeros.
        s.advertise = Some(format!("a:{:0300}", 1));
    });
    rejects("peers", "at most 16", |s| {
        let all: Vec<String> = (1..=17).map(|port| format!("127.0.0.1:{port}")).collect();
        s.peers = Some(all.join(","));
    });
    rejects("sync_standbys", "only 2 other", |s| s.sync_standbys = 3);
    rejects("failure_timeout", "between 0.05 and 600 seconds", |s| {
        s.failure_timeout = Duration::from_millis(40);
    });

    // A cluster secret that is empty, missing, or given twice.
    rejects("cluster_secret", "between 1 and", |s| {
        s.cluster_secret = Some(Secret::new(""))
    });
    rejects("users_file", "cluster_secret", |s| {
        s.users_file = Some("x".into())
    });
    rejects("cluster_secret_file", "conflicts with", |s| {
        s.cluster_secret = Some(Secret::new("x"));
        s.cluster_secret_file = Some("x".into());
    });
}

#[test]
fn accepts_public_listen_with_auth_or_insecure() {
    for protect in [
        |s: &mut Settings| s.secret = Some(Secret::new("x")),
        |s: &mut Settings| s.secret_file = Some("x".into()),
        |s: &mut Settings| s.insecure = true,
        |s: &mut Settings| s.users_file = Some("x".into()),
    ] {
        let mut settings = Settings {
            listen: Some("0.0.0.0:0".into()),
            ..Settings::default()
        };
        protect(&mut settings);
        settings.check().expect("protected");
    }
}

#[test]
fn check_does_not_resolve_names() {
    let settings = Settings {
        listen: Some("no-such-host.invalid:7420".into()),
        admin: Some("no-such-host.invalid:7429".into()),
        ..Settings::default()
    };
    settings.check().expect("valid settings");

    // The names fail only once they are resolved.
    for (found, name) in [
        (settings.listen_addresses(), "listen"),
        (settings.admin_addresses(), "admin"),
    ] {
        match found {
            Err(ServerError::Resolve { setting, .. }) => assert_eq!(setting, name),
            other => panic!("{other:?}"),
        }
    }

    // A port conflict is detected without resolving the name.
    let error = refused(|settings| {
        settings.listen = Some("same.example:7420".into());
        settings.admin = Some("same.example:7420".into());
    });
    assert_eq!(error.name, "admin");
}

/// The unknown name may be a misspelled `secret`.
#[test]
fn unknown_setting_redacts_value() {
    let error = Settings::default()
        .set("secert", "sesame")
        .expect_err("unknown setting");
    assert_eq!(
        error.to_string(),
        "setting `secert` is `…`: unknown setting"
    );
}

/// Peers are fully trusted, so a cluster whose clients use passwords or certificates needs a
/// secret for its peers. Even `insecure` does not waive that.
#[test]
fn client_credentials_do_not_authenticate_peers() {
    for (users, certificates) in [(true, false), (false, true), (true, true)] {
        for insecure in [false, true] {
            let mut settings = Settings {
                peers: Some("a:1,b:1".into()),
                node: Some("a:1".into()),
                tls_cert: Some("node.pem".into()),
                tls_key: Some("node.key".into()),
                tls_client_ca: certificates.then(|| "ca.pem".into()),
                users_file: users.then(|| "users.toml".into()),
                insecure,
                ..Settings::default()
            };
            let error = settings.check().expect_err("no cluster secret");
            assert!(error.expected.contains("cluster_secret"), "{error}");

            settings.cluster_secret = Some(Secret::new("x"));
            settings.check().expect("valid settings");
        }
    }
}

#[test]
fn errors_redact_credentials() {
    for name in ["listen", "advertise", "admin", "peers", "node"] {
        for value in [
            "user:needle@a:1",
            "needle@a:1",
            "fairlock://user:needle@,needle@a:1,b:1",
        ] {
            let mut settings = Settings::default();
            let error = settings
                .set(name, value)
                .and_then(|()| settings.check())
                .expect_err(value);
            assert_eq!(error.name, name);
            assert!(!format!("{error:?}").contains("needle"), "{error}");
        }
    }
}
