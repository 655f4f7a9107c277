//! Loads the system's CAs, and reuses them while their files are unchanged.
//!
//! Parsing them takes longer than a handshake. The trust stores of macOS and Windows are not files,
//! and are loaded every time.

use super::pem::ConfigError;
use crate::reload::SETTLE_TIME;
use crate::sys::fork::PerProcess;
use crate::sys::fs::FileFingerprints;
use rustls::RootCertStore;
use rustls_native_certs::{CertificateResult, load_native_certs};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{env, fs};

/// Returns the system's current CAs. There is at least one.
pub(super) fn get() -> Result<Arc<RootCertStore>, ConfigError> {
    static CACHE: PerProcess<Cache> = PerProcess::new();

    let cache = CACHE.get_or_init(Cache::default);
    cache.get_or_load(&locations(), load_native_certs)
}

/// Returns the files and directories that [`load_native_certs`] reads.
fn locations() -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(env::var_os("SSL_CERT_FILE").map(PathBuf::from));
    let directories = env::var_os("SSL_CERT_DIR").unwrap_or_default();
    paths.extend(env::split_paths(&directories).filter(|path| !path.as_os_str().is_empty()));

    #[cfg(all(unix, not(target_os = "macos")))]
    if paths.is_empty() {
        let defaults = openssl_probe::probe();
        paths.extend(defaults.cert_file);
        paths.extend(defaults.cert_dir);
    }
    paths
}

/// The CAs that were loaded last, and the state of their files before that.
#[derive(Default)]
struct Cache(Mutex<Option<(FileFingerprints, Arc<RootCertStore>)>>);

impl Cache {
    /// Calls `load`, unless the files at `locations` are the same as at its last call.
    fn get_or_load(
        &self,
        locations: &[PathBuf],
        load: impl FnOnce() -> CertificateResult,
    ) -> Result<Arc<RootCertStore>, ConfigError> {
        let fingerprints = FileFingerprints::of(with_entries(locations));
        if let Some((known, roots)) = &*self.entry()
            && *known == fingerprints
        {
            return Ok(roots.clone());
        }

        // A file that was just written can change again without getting a new timestamp.
        let has_settled = fingerprints.age() >= SETTLE_TIME;
        let found = load();
        // An error, such as a lack of file descriptors, can end without a change to the files.
        let is_reusable = !locations.is_empty() && has_settled && found.errors.is_empty();

        let roots = Arc::new(parse(found)?);
        *self.entry() = is_reusable.then(|| (fingerprints, roots.clone()));
        Ok(roots)
    }

    fn entry(&self) -> MutexGuard<'_, Option<(FileFingerprints, Arc<RootCertStore>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns `locations`, and the entries of those that are directories.
fn with_entries(locations: &[PathBuf]) -> Vec<PathBuf> {
    let mut paths = locations.to_vec();
    for directory in locations.iter().flat_map(fs::read_dir) {
        paths.extend(directory.flatten().map(|entry| entry.path()));
    }
    paths
}

fn parse(found: CertificateResult) -> Result<RootCertStore, ConfigError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);

    if roots.is_empty() {
        let reason = match found.errors.first() {
            Some(error) => error.to_string(),
            None => "none found".to_owned(),
        };
        return Err(ConfigError::SystemRoots(reason));
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlock_test_support::certificates::Authority;
    use fairlock_test_support::{TempDir, eventually};
    use rustls_native_certs::load_certs_from_paths;
    use std::cell::Cell;

    #[test]
    fn loads_again_only_after_a_change() {
        let dir = TempDir::new("system-roots");
        let locations = [dir.path().to_owned()];
        let cache = Cache::default();
        let loads = Cell::new(0);
        let load = || {
            loads.set(loads.get() + 1);
            load_certs_from_paths(None, Some(dir.path()))
        };
        let settled_roots = || {
            eventually("the files have settled", || {
                FileFingerprints::of(with_entries(&locations)).age() >= SETTLE_TIME
            });
            cache.get_or_load(&locations, load).expect("a CA")
        };

        Authority::new("first").write(&dir.join("a.pem"));
        let first = settled_roots();
        assert_eq!(settled_roots().roots, first.roots);
        assert_eq!(loads.get(), 1);

        // A file is rewritten in place, which leaves its directory unchanged.
        Authority::new("second").write(&dir.join("a.pem"));
        assert_ne!(settled_roots().roots, first.roots);

        // A file is added, and another is removed.
        Authority::new("third").write(&dir.join("b.pem"));
        assert_eq!(settled_roots().len(), 2);
        fs::remove_file(dir.join("a.pem")).expect("remove file");
        assert_eq!(settled_roots().len(), 1);
        assert_eq!(loads.get(), 4);
    }

    #[test]
    fn incomplete_result_is_not_reused() {
        let dir = TempDir::new("system-roots");
        let file = dir.join("a.pem");
        Authority::new("first").write(&file);
        let locations = [file.clone()];
        eventually("the file has settled", || {
            FileFingerprints::of(&locations).age() >= SETTLE_TIME
        });

        let cache = Cache::default();
        let mut loads = 0;
        for _ in 0..2 {
            let load = || {
                loads += 1;
                load_certs_from_paths(Some(&file), Some(&dir.join("missing")))
            };
            cache.get_or_load(&locations, load).expect("a CA");
        }
        assert_eq!(loads, 2);
    }
}
