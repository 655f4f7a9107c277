//! Keeps passwords out of error messages.

use fairlock::__internal::shorten;

/// Prepares an argument for an error message: masks the parts of an address that may contain a
/// password (user information and query), and shortens long input.
pub(crate) fn redact(input: &str) -> String {
    let at_sign = input.rfind('@');
    let question_mark = input.find('?');
    let visible = at_sign.unwrap_or(0)..question_mark.unwrap_or(input.len());
    // If a `?` precedes the last `@`, either could be part of the password, so mask everything.
    let Some(host) = input.get(visible) else {
        return "***".to_owned();
    };

    let user_mask = if at_sign.is_some() { "***" } else { "" };
    let query_mask = if question_mark.is_some() { "?***" } else { "" };
    shorten(&format!("{user_mask}{host}{query_mask}"))
}
