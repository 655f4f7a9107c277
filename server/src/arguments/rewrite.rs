//! Rewrites the arguments into the form that clap expects, with a subcommand first.

use super::definitions::connection_options;
use std::ffi::OsString;

/// Moves the subcommand in front of any connection options. Clap's global options cannot be used,
/// because they would also apply to `serve`.
pub(super) fn move_subcommand_first(arguments: &mut [OsString]) {
    let options = connection_options();
    let mut index = 0;
    while let Some(argument) = arguments.get(index).map(|text| text.to_string_lossy()) {
        if !argument.starts_with('-') {
            arguments[..=index].rotate_right(1);
            return;
        }

        let Some(option) = find_long_option(&options, &argument) else {
            return;
        };
        let value_follows = option.get_action().takes_values() && !argument.contains('=');
        index += if value_follows { 2 } else { 1 };
    }
}

/// Returns the option of `command` that `argument` names, as in `--name` or `--name=value`.
fn find_long_option<'a>(command: &'a clap::Command, argument: &str) -> Option<&'a clap::Arg> {
    let name = argument.trim_start_matches('-').split('=').next();
    command
        .get_arguments()
        .find(|option| option.get_long() == name)
}

/// Returns whether `arguments` lack a subcommand, and so are meant for `serve`.
pub(super) fn implies_serve(command: &clap::Command, arguments: &[OsString]) -> bool {
    let Some(first) = arguments.first() else {
        return true;
    };
    let first = first.to_string_lossy();
    if !first.starts_with('-') || matches!(&*first, "-h" | "--help" | "-V" | "--version") {
        return false;
    }

    // The arguments start with an option. If it belongs to `serve`, they are meant for `serve` even
    // if a value is also the name of a subcommand, as in `--data-dir locks`. Otherwise, such a name
    // indicates a misplaced option, as in `--json status`, which is left for clap to explain.
    let is_serve_option = command
        .find_subcommand("serve")
        .is_some_and(|serve| find_long_option(serve, &first).is_some());
    is_serve_option
        || arguments
            .iter()
            .all(|argument| command.find_subcommand(argument).is_none())
}
