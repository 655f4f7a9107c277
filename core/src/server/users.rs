//! Parses the users file. Errors have a line number and never quote a secret.

use super::error::ServerError;
use super::password::{validate_hash, verify};
use super::settings::{ByteSize, SettingValue, check_secret};
use crate::secret_file::Source;
use fairlock_engine::acl::{Credential, Permission, User};
use fairlock_engine::secret::Secret;
use fairlock_protocol::{Key, Millis, is_user_name, limits};
use fairlock_session::config::MAX_SECRETS;
use serde::Deserialize;
use std::collections::{HashMap, HashSet};
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;
use toml::Spanned;

/// The secrets that grant full access, each with the name of its setting.
pub(super) type ServerSecrets = Vec<(&'static str, Secret)>;

/// Calls [`Source::resolve`] for a users file.
pub(super) fn resolve(path: &Path) -> Result<Source, ServerError> {
    Source::resolve(path).map_err(|error| ServerError::UsersFile {
        path: path.to_owned(),
        line: None,
        problem: error.to_string(),
    })
}

/// Reads the users. Blocks, and may verify hashes.
///
/// Fails if a user's *login*, which is `name:password`, equals one of the server's secrets.
/// `secrets` returns those. It is called after the read, because the secrets can be reloaded while
/// the read hangs.
pub(super) fn read(
    source: &Source,
    secrets: impl FnOnce() -> ServerSecrets,
) -> Result<Vec<User>, ServerError> {
    let invalid = |line, problem| ServerError::UsersFile {
        path: source.path().to_owned(),
        line,
        problem,
    };

    let text = source
        .read_text()
        .map_err(|error| invalid(None, error.to_string()))?;
    parse(&text, &secrets()).map_err(|error| invalid(Some(error.line(&text)), error.message))
}

fn parse(text: &str, server_secrets: &ServerSecrets) -> Result<Vec<User>, UsersError> {
    let file: UsersFile = toml::from_str(text)?;
    if file.user.is_empty() {
        tracing::warn!("the users file has no [[user]] entries, so no user can log in");
    }

    let mut users = Vec::new();
    let mut names = HashSet::new();
    let mut password_owners = HashMap::new();
    for entry in &file.user {
        let name = entry.name()?;
        if !names.insert(name) {
            let message = format!("duplicate user {name}");
            return Err(UsersError::at(&entry.name, message));
        }

        let (field, credentials) = entry.credentials()?;
        for (setting, secret) in server_secrets {
            if is_login(secret, name, &credentials) {
                let message =
                    format!("name:password must differ from the `{setting}` of the server");
                return Err(entry.error(field, message));
            }
        }
        for password in field.get_ref().values() {
            if let Some(other) = password_owners.insert(password, name) {
                return Err(entry.error(field, format!("same secret as user {other}")));
            }
        }

        users.push(entry.to_user(name, credentials)?);
    }

    // Warn only once the whole file is known to be valid. An invalid file is parsed again every few
    // seconds, and would repeat the warnings each time.
    for entry in &file.user {
        entry.warn_about_wildcards();
    }
    Ok(users)
}

/// Returns whether `secret` is the `name:password` of a user. May verify hashes.
pub(super) fn is_login(secret: &Secret, name: &str, credentials: &[Credential]) -> bool {
    let prefix = format!("{name}:");

    let Some(password) = secret.as_bytes().strip_prefix(prefix.as_bytes()) else {
        return false;
    };
    credentials.iter().any(|credential| match credential {
        Credential::Password(own) => own.matches(password),
        Credential::Hash(hash) => verify(password, hash.as_bytes()),
    })
}

type Text = Spanned<String>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UsersFile {
    #[serde(default)]
    user: Vec<UserEntry>,
}

/// One `[[user]]` table. The spans give errors their line numbers.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a [[user]] table")]
struct UserEntry {
    name: Text,
    secret: Option<Spanned<Passwords>>,
    secret_hash: Option<Spanned<Passwords>>,
    key_prefixes: Option<Vec<Text>>,
    permissions: Option<Vec<Text>>,
    max_memory: Option<Spanned<Quantity>>,
    max_lease: Option<Spanned<Quantity>>,
    max_hold: Option<Spanned<Quantity>>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or an array of strings")]
enum Passwords {
    One(String),
    Several(Vec<String>),
}

impl Passwords {
    fn values(&self) -> &[String] {
        match self {
            Self::One(value) => std::slice::from_ref(value),
            Self::Several(values) => values,
        }
    }
}

/// A size or a duration, written like the setting of the same name.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a number or a string")]
enum Quantity {
    Number(f64),
    WithUnit(String),
}

impl UserEntry {
    fn name(&self) -> Result<&str, UsersError> {
        let name = self.name.get_ref();
        if !is_user_name(name) {
            let max = limits::USER_BYTES;
            let message =
                format!("name must be a string of 1 to {max} bytes without a colon or a space");
            return Err(UsersError::at(&self.name, message));
        }
        Ok(name)
    }

    /// Returns the field that is set, `secret` or `secret_hash`, and the credentials in it.
    fn credentials(&self) -> Result<(&Spanned<Passwords>, Vec<Credential>), UsersError> {
        let field = match (&self.secret, &self.secret_hash) {
            (Some(field), None) | (None, Some(field)) => field,
            (Some(_), Some(field)) => {
                return Err(self.error(field, "cannot set both secret and secret_hash"));
            }
            (None, None) => {
                let message = "missing secret or secret_hash (see `fairlock hash-secret`)";
                return Err(self.error(&self.name, message));
            }
        };

        let values = field.get_ref().values();
        if !(1..=MAX_SECRETS).contains(&values.len()) {
            return Err(self.error(field, format!("expected 1 to {MAX_SECRETS} values")));
        }

        let credentials = values
            .iter()
            .map(|value| self.credential(field, value))
            .collect::<Result<_, _>>()?;
        Ok((field, credentials))
    }

    /// Validates one of the values in `field`.
    fn credential(
        &self,
        field: &Spanned<Passwords>,
        value: &str,
    ) -> Result<Credential, UsersError> {
        if self.secret_hash.is_some() {
            validate_hash(value)
                .map_err(|problem| self.error(field, format!("secret_hash {problem}")))?;
            return Ok(Credential::Hash(Secret::new(value)));
        }

        // The limit applies to the whole of `name:password`.
        let max = limits::SECRET_BYTES - self.name.get_ref().len() - 1;
        if !(1..=max).contains(&value.len()) {
            let message = format!("secret must be a string of 1 to {max} bytes");
            return Err(self.error(field, message));
        }
        check_secret(value.as_bytes())
            .map_err(|problem| self.error(field, format!("secret {problem}")))?;
        Ok(Credential::Password(Secret::new(value)))
    }

    /// Validates the remaining fields, and combines them with the validated name and credentials.
    fn to_user(&self, name: &str, credentials: Vec<Credential>) -> Result<User, UsersError> {
        let prefixes = self.key_prefixes()?;
        let permissions = self.permissions()?;
        let max_memory = self.limit::<ByteSize>("max_memory", self.max_memory.as_ref())?;
        let max_lease = self.limit::<Duration>("max_lease", self.max_lease.as_ref())?;
        let max_hold = self.max_hold()?;

        let user = User::new(name.to_owned(), credentials, &permissions, prefixes);
        let user = user.with_limits(
            max_memory.map(|size| size.0),
            max_lease.map(Millis::at_least),
        );
        Ok(user.with_max_hold(max_hold))
    }

    fn max_hold(&self) -> Result<Option<Millis>, UsersError> {
        if let Some(field) = &self.max_hold
            && self.max_lease.is_none()
        {
            let message = "max_hold requires max_lease, because one long lease would outlast it";
            return Err(self.error(field, message));
        }

        let limit = self.limit::<Duration>("max_hold", self.max_hold.as_ref())?;
        Ok(limit.map(Millis::at_least))
    }

    /// Returns `None` if the user has access to all keys.
    fn key_prefixes(&self) -> Result<Option<Vec<Key>>, UsersError> {
        let Some(fields) = &self.key_prefixes else {
            let message = r#"missing key_prefixes, such as ["order:"], or [""] for all keys"#;
            return Err(self.error(&self.name, message));
        };

        let mut prefixes = Vec::new();
        for field in fields.iter().filter(|field| !field.get_ref().is_empty()) {
            let key = Key::new(field.get_ref().as_bytes());
            prefixes.push(key.map_err(|_| self.error(field, "key prefix exceeds 512 bytes"))?);
        }

        // An empty prefix, which the loop skips, matches all keys.
        let matches_all_keys = prefixes.len() < fields.len();
        Ok((!matches_all_keys).then_some(prefixes))
    }

    fn warn_about_wildcards(&self) {
        let user = self.name.get_ref();
        let prefixes = self.key_prefixes.iter().flatten().map(Spanned::get_ref);
        for prefix in prefixes.filter(|prefix| prefix.contains('*')) {
            tracing::warn!(
                user,
                prefix,
                "`*` in key_prefixes is literal, not a wildcard"
            );
        }
    }

    fn permissions(&self) -> Result<Vec<Permission>, UsersError> {
        let Some(fields) = &self.permissions else {
            return Ok(vec![Permission::Lock]);
        };

        let parse = |field: &Text| {
            let name = field.get_ref();
            let known = Permission::ALL.into_iter().find(|p| p.as_str() == name);
            known.ok_or_else(|| {
                let all = Permission::ALL.map(Permission::as_str).join(", ");
                let message = format!("unknown permission `{name}`, expected {all}");
                self.error(field, message)
            })
        };
        fields.iter().map(parse).collect()
    }

    /// Parses an optional limit like the setting of the same type, and rejects zero.
    fn limit<T: SettingValue + PartialEq>(
        &self,
        name: &str,
        field: Option<&Spanned<Quantity>>,
    ) -> Result<Option<T>, UsersError> {
        let Some(field) = field else {
            return Ok(None);
        };

        let value = match field.get_ref() {
            Quantity::Number(number) => T::read(&number.to_string()),
            Quantity::WithUnit(text) => T::read(text),
        };

        match value {
            Err(expected) => Err(self.error(field, format!("{name} {expected}"))),
            // Elsewhere, zero often means "no limit". Here it would allow nothing, so reject it.
            Ok(_) if value == T::read("0") => {
                Err(self.error(field, format!("{name} must not be 0")))
            }
            Ok(value) => Ok(Some(value)),
        }
    }

    fn error<T>(&self, field: &Spanned<T>, message: impl Display) -> UsersError {
        UsersError::at(field, format!("user {}: {message}", self.name.get_ref()))
    }
}

#[derive(Debug)]
struct UsersError {
    /// The position in the file, in bytes.
    offset: usize,
    message: String,
}

impl UsersError {
    fn at<T>(field: &Spanned<T>, message: String) -> Self {
        let offset = field.span().start;
        Self { offset, message }
    }

    fn line(&self, text: &str) -> usize {
        let before = text.bytes().take(self.offset);
        1 + before.filter(|&byte| byte == b'\n').count()
    }
}

impl From<toml::de::Error> for UsersError {
    fn from(error: toml::de::Error) -> Self {
        // serde's "invalid type" message quotes the value, which may be a secret. Keep only the
        // part that describes the expected type.
        let message = match error.message().rsplit_once(", expected ") {
            Some((found, expected)) if found.starts_with("invalid type") => match expected {
                "a sequence" if found == "invalid type: map" => {
                    "expected an array or [[user]], found a table".to_owned()
                }
                "a sequence" => "expected an array".to_owned(),
                _ => format!("expected {expected}"),
            },
            _ => error.message().to_owned(),
        };

        let offset = error.span().map_or(0, |span| span.start);
        Self { offset, message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_users() {
        let text = r#"
            [[user]]
            name = "ci"
            secret = "x"
            key_prefixes = ["ci:", "a b"]
            max_memory = "2MiB"
            max_lease = 1.5
            max_hold = "10m"
            [[user]]
            name = "ops"
            secret = ["y", "z"]
            key_prefixes = ["a", ""]
            permissions = ["lock", "inspect", "list", "release_others"]
        "#;

        let password = |text: &str| Credential::Password(Secret::new(text));
        let prefixes = [b"ci:", b"a b"].map(|prefix| Key::new(prefix).unwrap());
        let expected = [
            User::new(
                "ci".into(),
                vec![password("x")],
                &[Permission::Lock],
                Some(prefixes.into()),
            )
            .with_limits(Some(2 << 20), Some(Millis(1500)))
            .with_max_hold(Some(Millis(600_000))),
            User::new(
                "ops".into(),
                vec![password("y"), password("z")],
                &Permission::ALL,
                None,
            ),
        ];

        assert_eq!(parse(text, &Vec::new()).unwrap(), expected);
    }

    #[test]
    fn errors_have_line_and_no_secret() {
        let hash =
            "$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
        let good = "[[user]]\nname = \"a\"\nsecret = \"sesame\"\nkey_prefixes = [\"a\"]\n";
        let hashed =
            format!("[[user]]\nname = \"h\"\nsecret_hash = \"{hash}\"\nkey_prefixes = []\n");
        let twice = format!("{hashed}{}", hashed.replace("\"h\"", "\"i\""));

        // The file, the line of the error, and a part of its message.
        let cases: &[(&str, usize, &str)] = &[
            ("user = \"a:sesame\"", 1, "expected an array"),
            ("user = [\"a:sesame\"]", 1, "[[user]]"),
            ("[user]\nname = \"a\"", 1, "[[user]]"),
            ("\n[[users]]\nname = \"a\"", 2, "unknown field `users`"),
            ("[[user]]\nname = \"a\"\nsecret = \"sesame", 3, ""),
            ("[[user]]\nname = \"a\"\nsecret = sesame", 3, ""),
            (
                "[[user]]\nsecret = \"sesame\"\nkey_prefixes = [\"\"]",
                1,
                "missing field `name`",
            ),
            (
                &format!("{good}max_hold = 60"),
                5,
                "max_hold requires max_lease",
            ),
            (
                &format!("{good}max_lease = 5\nmax_hold = 0"),
                6,
                "max_hold must not be 0",
            ),
            ("[[user]]\nname = \"a:b\"", 2, "without a colon"),
            ("[[user]]\nname = \"\"", 2, "1 to 64"),
            ("[[user]]\nname = 5", 2, "expected a string"),
            (
                "[[user]]\nname = \"a\"\nkey_prefixes = []",
                2,
                "missing secret",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = \"\"\nkey_prefixes = []",
                3,
                "1 to 510",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = 8675309\nkey_prefixes = []",
                3,
                "expected a string",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret_hash = \"sesame\"",
                3,
                "Argon2",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = \"sesame\"\nsecret_hash = \"x\"",
                4,
                "both",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = \"sesame\"",
                2,
                "missing key_prefixes",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = \"sesame\"\nkey_prefixes = \"a\"",
                4,
                "expected an array",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = \"sesame\"\nkey_prefixes = [\n5]",
                5,
                "expected a string",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = \"sesame\"\nkey_prefixes = []\npermissions = [\"fly\"]",
                5,
                "unknown permission `fly`",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = \"sesame\"\nkey_prefixes = []\npermissions = true",
                5,
                "expected an array",
            ),
            (
                "[[user]]\nname = \"a\"\nsecret = \"sesame\"\nprefixes = []",
                4,
                "unknown field `prefixes`",
            ),
            (
                &format!("{good}max_memory = \"1MB\""),
                5,
                "user a: max_memory must be a number of bytes",
            ),
            (
                &format!("{good}max_lease = 0"),
                5,
                "max_lease must not be 0",
            ),
            (
                &format!("{good}max_lease = true"),
                5,
                "a number or a string",
            ),
            (&format!("{good}{good}"), 6, "duplicate user a"),
            (
                &format!("{good}{}", good.replace("\"a\"", "\"b\"")),
                7,
                "user b: same secret as user a",
            ),
            (&good.replace("\"sesame\"", "[]"), 3, "1 to 4 values"),
            (
                &good.replace("\"sesame\"", "[\"sesame\", \"server\"]"),
                3,
                "`secret` of the server",
            ),
            (
                &hashed.replace(&format!("\"{hash}\""), &format!("[\"{hash}\", \"sesame\"]")),
                3,
                "Argon2",
            ),
            (
                &good.replace("\"sesame\"", "[\"sesame\", \"${sesame}\"]"),
                3,
                "user a: secret looks like a placeholder",
            ),
            (&good.replace("sesame", hash), 3, "under `secret_hash`"),
            (&twice, 7, "user i: same secret as user h"),
            (
                &good.replace("sesame", "server"),
                3,
                "`secret` of the server",
            ),
            (
                &hashed.replace(
                    hash,
                    &super::super::password::hash_secret(b"peers").unwrap(),
                ),
                3,
                "`cluster_secret` of the server",
            ),
        ];

        // These equal the logins of user a with "server" and of user h with "peers".
        let secrets = vec![
            ("secret", Secret::new("a:server")),
            ("cluster_secret", Secret::new("h:peers")),
        ];

        for (text, line, expected) in cases {
            let error = parse(text, &secrets).expect_err(text);
            assert_eq!(error.line(text), *line, "{text}: {error:?}");
            assert!(error.message.contains(expected), "{text}: {error:?}");
            for secret in ["sesame", "8675309", hash] {
                assert!(!error.message.contains(secret), "{error:?}");
            }
        }
    }
}
