//! The names of options and settings in messages, which depend on the application's language.

use std::sync::OnceLock;

static SPELLING: OnceLock<fn(&str) -> String> = OnceLock::new();

/// Sets how messages spell an option, given its Rust name. Only the first call has an effect.
///
/// Each binding links its own copy of this crate, so this does not affect other languages.
pub fn spell_options_with(spelling: fn(&str) -> String) {
    SPELLING.get_or_init(|| spelling);
}

/// Returns the application's name for the option that Rust calls `name`.
pub fn option(name: &str) -> String {
    SPELLING
        .get()
        .map_or_else(|| name.to_owned(), |spelling| spelling(name))
}
