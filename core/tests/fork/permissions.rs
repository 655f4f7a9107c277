//! A server that may not read its files.
#![cfg(target_os = "linux")]

use crate::thread_limit::unprivileged;
use fairlock::server::Settings;
use fairlock::{Server, ServerError};
use fairlock_test_support::TempDir;
use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;

/// `ServerError::TermFile` would advise the operator to delete an intact file.
#[test]
fn unreadable_file_is_not_reported_as_damaged() {
    unprivileged(|| {
        let dir = TempDir::new("unreadable");
        set_permissions(dir.write("term", ""), Permissions::from_mode(0o000)).unwrap();

        let mut settings = Settings::default();
        settings.data_dir = Some(dir.path().to_owned());
        let error = Server::builder()
            .settings(settings)
            .start_blocking()
            .unwrap_err();
        assert!(matches!(error, ServerError::DataDir { .. }), "{error}");
    });
}
