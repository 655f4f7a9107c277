//! The messages for an invalid command line.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use std::ffi::OsStr;

/// Names the replacement for a form of flock(1) that `run` lacks.
pub(super) fn flock_hint(first_argument: &OsStr, error: &clap::Error) -> Option<String> {
    if first_argument != "run" || error.kind() != ErrorKind::UnknownArgument {
        return None;
    }

    let option = error.get(ContextKind::InvalidArg)?.to_string();
    let advice = match option.as_str() {
        "-c" | "--command" => "use `fairlock run KEY -- sh -c COMMAND`",
        "-u" | "--unlock" => "use `fairlock release KEY TOKEN`",
        "-F" | "--no-fork" => "omit it, because `run` must keep running to renew the lease",
        "--verbose" => "use `fairlock inspect KEY` to see the holder",
        _ if !option.starts_with('-') => {
            "put `--` before the command: `fairlock run KEY [--also KEY]... -- COMMAND`"
        }
        _ => return None,
    };

    let option = crate::text::redact(&option);
    Some(format!("unexpected argument '{option}'; {advice}"))
}

/// Names `--force` if `release` has a key but no token.
pub(super) fn force_hint(first_argument: &OsStr, error: &clap::Error) -> Option<String> {
    let lacks_token = first_argument == "release"
        && error.kind() == ErrorKind::MissingRequiredArgument
        && error.get(ContextKind::InvalidArg)?.to_string() == "<TOKEN>";
    let hint = "missing TOKEN; use `fairlock release KEY TOKEN`, or `fairlock release --force KEY` \
                to release the lock whoever holds it";
    lacks_token.then(|| hint.to_owned())
}

/// Renders a clap error, redacting the user input that it quotes.
pub(super) fn render_error(mut error: clap::Error) -> String {
    if let Some(variable) = invalid_env_var(&error) {
        if error.kind() == ErrorKind::InvalidUtf8 {
            return format!("{variable} is not valid UTF-8");
        }
        error.insert(ContextKind::InvalidArg, ContextValue::String(variable));
    }

    for kind in [
        ContextKind::InvalidValue,
        ContextKind::InvalidArg,
        ContextKind::InvalidSubcommand,
    ] {
        if let Some(ContextValue::String(input)) = error.get(kind) {
            let redacted = crate::text::redact(input);
            if redacted != *input {
                error.insert(kind, ContextValue::String(redacted));
                // Clap's tips would repeat the unredacted input.
                error.remove(ContextKind::Suggested);
            }
        }
    }

    error
        .to_string()
        .trim_start_matches("error: ")
        .trim_end()
        .to_owned()
}

/// Finds the environment variable that caused `error`. Clap only names the equivalent flag.
fn invalid_env_var(error: &clap::Error) -> Option<String> {
    if error.kind() == ErrorKind::InvalidUtf8 {
        return std::env::vars_os()
            .filter(|(_, value)| value.to_str().is_none())
            .filter_map(|(name, _)| name.into_string().ok())
            .find(|name| name.starts_with("FAIRLOCK_"));
    }

    let usage = error.get(ContextKind::InvalidArg)?.to_string();
    let flag = usage.strip_prefix("--")?.split(' ').next()?;
    let name = format!("FAIRLOCK_{}", flag.replace('-', "_").to_uppercase());
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    (std::env::var(&name).ok()? == value).then_some(name)
}
