//! Argon2 password hashes. Verification takes milliseconds, so it runs on worker threads.

use super::command::{CommandSender, DriverCommand};
use super::settings::check_secret;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Algorithm, Argon2, Params};
use fairlock_engine::Input;
use fairlock_engine::acl::PasswordCheck;
use std::io;
use std::sync::Arc;
use tokio::sync::Semaphore;

const MAX_WORKERS: usize = 2;
/// The limit on the memory parameter (m) of a hash.
const MAX_MEMORY_KIB: u32 = 256 << 10;
/// The limit on memory (m) times iterations (t), to which the time of a check is proportional.
const MAX_COST: u64 = 1 << 20;

/// Returns a salted Argon2id hash in PHC format, for `secret_hash` in a users file.
///
/// # Errors
///
/// Fails with `InvalidInput` for a placeholder or a hash, which a server could not recognize once
/// it is hashed. Also fails if the system's random number generator fails.
pub fn hash_secret(secret: &[u8]) -> io::Result<String> {
    check_secret(secret).map_err(|problem| io::Error::new(io::ErrorKind::InvalidInput, problem))?;

    let mut salt = [0; 16];
    getrandom::fill(&mut salt)?;

    match Argon2::default().hash_password_with_salt(secret, &salt) {
        Ok(hash) => Ok(hash.to_string()),
        Err(error) => Err(io::Error::other(error.to_string())),
    }
}

/// Checks that `text` is a complete Argon2 hash of acceptable cost.
pub(super) fn validate_hash(text: &str) -> Result<(), String> {
    let params = PasswordHash::new(text)
        .ok()
        .filter(|hash| hash.salt.is_some() && hash.hash.is_some())
        .filter(|hash| Algorithm::try_from(hash.algorithm.as_str()).is_ok())
        .and_then(|hash| Params::try_from(&hash).ok())
        .ok_or("must be an Argon2 hash from `fairlock hash-secret`")?;

    let cost = u64::from(params.m_cost()) * u64::from(params.t_cost());
    if params.m_cost() > MAX_MEMORY_KIB || cost > MAX_COST {
        return Err(format!(
            "is too expensive: memory (m) must be at most {MAX_MEMORY_KIB} KiB, and m times \
             iterations (t) at most {MAX_COST}"
        ));
    }
    Ok(())
}

/// Returns whether `password` matches a hash in PHC format. A malformed hash matches nothing.
pub(super) fn verify(password: &[u8], hash: &[u8]) -> bool {
    PasswordHash::new(&String::from_utf8_lossy(hash))
        .is_ok_and(|hash| Argon2::default().verify_password(password, &hash).is_ok())
}

/// Runs up to [`MAX_WORKERS`] password checks at a time, and queues the others. If there are
/// several cores, it leaves one for the node.
pub(super) struct PasswordWorkers {
    permits: Arc<Semaphore>,
    results: CommandSender,
}

impl PasswordWorkers {
    pub(super) fn new(results: CommandSender) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let permits = Arc::new(Semaphore::new((cores - 1).clamp(1, MAX_WORKERS)));
        Self { permits, results }
    }

    /// Starts a check. Its result reaches the node as [`Input::PasswordChecked`].
    pub(super) fn submit(&self, check: PasswordCheck) {
        let PasswordCheck {
            id,
            password,
            hashes,
        } = check;
        let permits = self.permits.clone();
        let results = self.results.clone();

        tokio::spawn(async move {
            let _permit = permits.acquire().await;
            let find_match = move || {
                hashes
                    .iter()
                    .position(|hash| verify(password.as_bytes(), hash.as_bytes()))
            };
            let matched = tokio::task::spawn_blocking(find_match)
                .await
                .unwrap_or(None);
            let _ = results.send(DriverCommand::Input(Input::PasswordChecked { id, matched }));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_round_trip() {
        let hash = hash_secret(b"sesame").unwrap();
        assert!(hash.starts_with("$argon2id$v=19$m="), "{hash}");
        // Each hash has its own salt.
        assert_ne!(hash, hash_secret(b"sesame").unwrap());
        validate_hash(&hash).unwrap();

        assert!(verify(b"sesame", hash.as_bytes()));
        assert!(!verify(b"sesamE", hash.as_bytes()));
        assert!(!verify(b"", hash.as_bytes()));
    }

    #[test]
    fn rejects_malformed_or_expensive_hashes() {
        // The salt and the digest.
        let tail = "$c2FsdHNhbHQ$CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
        let validate = |head: &str| validate_hash(&format!("{head}{tail}"));
        validate("$argon2id$v=19$m=65536,t=3,p=4").unwrap();

        for head in [
            "",
            "plain",
            "$scrypt$ln=16,r=8,p=1",
            // Less memory than Argon2 requires.
            "$argon2id$v=19$m=1,t=1,p=1",
            // Above `MAX_MEMORY_KIB`.
            "$argon2id$v=19$m=300000,t=1,p=1",
            // Above `MAX_COST`.
            "$argon2id$v=19$m=262144,t=5,p=1",
        ] {
            validate(head).expect_err(head);
        }

        // The digest is missing.
        validate_hash("$argon2id$v=19$m=65536,t=3,p=4$c2FsdHNhbHQ").unwrap_err();
    }
}
