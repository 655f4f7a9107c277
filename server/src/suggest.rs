//! "Did you mean" suggestions for configuration keys and environment variables.
//!
//! Unknown `FAIRLOCK_*` variables are not errors, because container platforms inject their own.

use fairlock::__internal::server::SETTINGS;

/// The variables of the client commands, in lower case and without `FAIRLOCK_`.
const CLIENT_VARIABLES: [&str; 9] = [
    "servers",
    "namespace",
    "secret",
    "secret_file",
    "ca_file",
    "cert_file",
    "key_file",
    "server_name",
    "tls",
];

/// The configuration file, and the variables in which `run` describes its own lock to its command.
const OTHER_VARIABLES: [&str; 4] = ["config", "key", "token", "tokens"];

/// Returns the setting whose name is closest to `input`, if any is close.
pub(crate) fn nearest(input: &str) -> Option<&'static str> {
    let public = SETTINGS.iter().filter(|setting| !setting.hidden);
    closest_match(input, public.map(|setting| setting.name))
}

/// Returns `(variable, suggestion)` for each variable that resembles a server setting.
pub(crate) fn server_env_typos() -> Vec<(String, String)> {
    env_typos(nearest)
}

/// Returns `(variable, suggestion)` for each variable that resembles a client option.
pub(crate) fn client_env_typos() -> Vec<(String, String)> {
    env_typos(|input| closest_match(input, CLIENT_VARIABLES.into_iter()))
}

fn env_typos(suggest: impl Fn(&str) -> Option<&'static str>) -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, _)| name.into_string().ok())
        .filter_map(|name| {
            let setting = name.strip_prefix("FAIRLOCK_")?.to_lowercase();
            if is_known(&setting) {
                return None;
            }
            let suggestion = suggest(&setting)?;
            Some((name, format!("FAIRLOCK_{}", suggestion.to_uppercase())))
        })
        .collect()
}

/// Accepts both server and client variables, since the two often share an environment.
fn is_known(setting: &str) -> bool {
    SETTINGS.iter().any(|known| known.name == setting)
        || CLIENT_VARIABLES.contains(&setting)
        || OTHER_VARIABLES.contains(&setting)
}

/// Returns the name with the smallest edit distance, if that is at most a third of its length.
fn closest_match(input: &str, names: impl Iterator<Item = &'static str>) -> Option<&'static str> {
    let input = input.replace('-', "_").to_lowercase();
    names
        .map(|name| (strsim::levenshtein(&input, name), name))
        .min()
        .filter(|(distance, name)| distance * 3 <= name.len())
        .map(|(_, name)| name)
}
