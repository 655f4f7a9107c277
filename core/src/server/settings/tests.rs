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

#[test]
fn timers_follow_failure_timeout() {
    // The heartbeat interval, preempt delay, discovery timeout and failover wait, in ms.
    let timers = |settings: &Settings| {
        let timing = settings.timing();
        [
            timing.heartbeat_interval,
            timing.preempt_delay,
            timing.discovery_timeout,
            timing.failover_wait_timeout(),
        ]
        .map(|millis| millis.0)
    };

    // All but the discovery timeout are multiples of the failure timeout: 1/4, 2 and 5.
    let mut settings = Settings::default();
    settings.set("failure_timeout", "4").expect("valid setting");
    assert_eq!(timers(&settings), [1000, 8000, 30_000, 20_000]);

    settings
        .set("discovery_timeout", "1m")
        .expect("valid setting");
    assert_eq!(timers(&settings), [1000, 8000, 60_000, 20_000]);

    let mut settings = Settings::default();
    assert_eq!(timers(&settings), [250, 2000, 30_000, 5000]);

    // With TLS, the preempt delay is at least `RECONNECT_WINDOW`.
    settings.set("tls_cert", "node.pem").expect("valid setting");
    assert_eq!(timers(&settings), [250, 4000, 30_000, 5000]);
}

#[test]
fn public_admin_requires_secret() {
    let error = refused(|settings| settings.admin = Some("0.0.0.0:0".to_owned()));
    assert_eq!(error.name, "admin");
    assert!(
        error.expected.contains("admin_secret_file"),
        "{}",
        error.expected
    );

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
    for (name, error) in [
        // A public address needs authentication.
        ("listen", refused(|s| s.listen = Some("0.0.0.0:0".into()))),
        ("listen", refused(|s| s.listen = Some("[::]:0".into()))),
        // Malformed addresses.
        ("listen", refused(|s| s.listen = Some("localhost".into()))),
        ("listen", refused(|s| s.listen = Some("::1:7420".into()))),
        (
            "listen",
            refused(|s| s.listen = Some("127.0.0.1:99999".into())),
        ),
        (
            "advertise",
            refused(|s| s.advertise = Some("nowhere".into())),
        ),
        ("admin", refused(|s| s.admin = Some("nowhere".into()))),
        // Both sizes must be at least 64 KiB, and `busy_poll` at most 1,000,000 µs.
        (
            "max_memory",
            refused(|s| s.max_memory = Some(ByteSize(256))),
        ),
        ("max_lease", refused(|s| s.max_lease = Duration::ZERO)),
        ("max_connections", refused(|s| s.max_connections = 0)),
        (
            "max_output_buffer",
            refused(|s| s.max_output_buffer = ByteSize(1)),
        ),
        ("busy_poll", refused(|s| s.busy_poll = 2_000_000)),
        ("secret", refused(|s| s.secret = Some(Secret::new("")))),
        (
            "secret",
            refused(|s| s.secret = Some(Secret::new([b'x'; SECRET_BYTES + 1]))),
        ),
        // Settings that exclude each other.
        (
            "ephemeral",
            refused(|s| {
                s.ephemeral = true;
                s.data_dir = Some("x".into());
            }),
        ),
        (
            "secret_file",
            refused(|s| {
                s.secret = Some(Secret::new("x"));
                s.secret_file = Some("x".into());
            }),
        ),
        (
            "admin_secret_file",
            refused(|s| {
                s.admin_secret = Some(Secret::new("x"));
                s.admin_secret_file = Some("y".into());
            }),
        ),
    ] {
        assert_eq!(error.name, name, "{error}");
    }
}

type Change = fn(&mut Settings);

#[test]
fn rejects_invalid_cluster() {
    // The setting that the error names, a part of its reason, and the change that spoils `good`.
    let cases: [(&str, &str, Change); 14] = [
        ("node", "must be one of `peers`", |s| {
            s.node = Some("d:1".into())
        }),
        ("node", "required when `peers` is set", |s| s.node = None),
        ("node", "requires `peers`", |s| s.peers = None),
        ("peers", "twice", |s| {
            s.peers = Some("127.0.0.1:1,b:1,b:1".into())
        }),
        ("peers", "not an address", |s| {
            s.peers = Some("127.0.0.1:1,b".into())
        }),
        ("peers", "malformed IPv6", |s| {
            s.peers = Some("127.0.0.1:1,[::1%1]:1".into())
        }),
        ("advertise", "malformed IPv6", |s| {
            s.advertise = Some("[::1%1]:1".into())
        }),
        ("advertise", "255 bytes", |s| {
            s.advertise = Some(format!("a:{:0300}", 1))
        }),
        ("peers", "at most 16", |s| {
            let all: Vec<String> = (1..=17).map(|port| format!("127.0.0.1:{port}")).collect();
            s.peers = Some(all.join(","));
        }),
        ("sync_standbys", "only 2 other", |s| s.sync_standbys = 3),
        ("failure_timeout", "between 0.05 and 600 seconds", |s| {
            s.failure_timeout = Duration::from_millis(40)
        }),
        ("cluster_secret", "between 1 and", |s| {
            s.cluster_secret = Some(Secret::new(""))
        }),
        ("users_file", "cluster_secret", |s| {
            s.users_file = Some("x".into())
        }),
        ("cluster_secret_file", "conflicts with", |s| {
            s.cluster_secret = Some(Secret::new("x"));
            s.cluster_secret_file = Some("x".into());
        }),
    ];

    let good = Settings {
        peers: Some("127.0.0.1:1,b:1,-,c:1".into()),
        node: Some("127.0.0.1:1".into()),
        ..Settings::default()
    };
    good.check().expect("valid settings");
    assert_eq!(good.listen_address(), "127.0.0.1:1");

    for (name, reason, mutate) in cases {
        let mut settings = good.clone();
        mutate(&mut settings);
        let error = settings.check().expect_err(reason);
        assert_eq!(error.name, name, "{error}");
        assert!(error.expected.contains(reason), "{error}");
    }
}

#[test]
fn public_listen_with_auth_or_insecure() {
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
