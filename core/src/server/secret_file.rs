//! Reads files that contain credentials.

use super::error::ServerError;
use super::settings::{Settings, check_secret};
use crate::sys;
use fairlock_state::secret::Secret;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

const MAX_FILE_BYTES: u64 = 4 << 20;

/// Returns `admin_secret` or the contents of `admin_secret_file`, if either is set.
///
/// # Errors
///
/// Fails if the file is unreadable, empty or too long.
pub fn load_admin_secret(settings: &Settings) -> Result<Option<Secret>, ServerError> {
    match &settings.admin_secret_file {
        Some(path) => read_secret(path).map(Some),
        None => Ok(settings.admin_secret.clone()),
    }
}

/// Reads a secret, ignoring a trailing newline.
pub(super) fn read_secret(path: &Path) -> Result<Secret, ServerError> {
    let invalid = |problem| ServerError::SecretFile {
        path: path.to_owned(),
        problem,
    };
    let bytes =
        read_credentials("secret file", path).map_err(|error| invalid(error.to_string()))?;
    let line = bytes.strip_suffix(b"\r\n").or(bytes.strip_suffix(b"\n"));
    let secret = Secret::new(line.unwrap_or(&bytes));
    check_secret("secret", &secret).map_err(|error| invalid(error.expected))?;
    Ok(secret)
}

/// Logs a warning if all local users can access a file that contains credentials.
pub fn warn_if_world_accessible(kind: &str, path: &Path) {
    if let Some(mode) = sys::server::mode_if_world_accessible(path) {
        let (path, mode) = (path.display(), format!("{mode:o}"));
        tracing::warn!(kind, %path, %mode, "credentials file is accessible to all local users");
    }
}

pub(super) fn read_credentials(kind: &str, path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    warn_if_world_accessible(kind, path);
    let mut bytes = Vec::new();
    if file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("file exceeds 4 MiB"));
    }
    Ok(bytes)
}
