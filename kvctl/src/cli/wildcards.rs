//! Warns about a key prefix that was typed like a Redis pattern.

use clap::ArgMatches;

use crate::output;

/// The arguments that take a prefix, in any command.
const PREFIX_ARGUMENTS: [&str; 3] = ["prefix", "read", "write"];

pub fn warn(matches: &ArgMatches) {
    if let Some((_, inner)) = matches.subcommand() {
        return warn(inner);
    }
    for prefix in PREFIX_ARGUMENTS.iter().filter_map(|id| matches.try_get_raw(id).ok()?).flatten() {
        let prefix = output::printable(prefix.as_encoded_bytes());
        if let Some((start, _)) = prefix.split_once('*') {
            output::note(&format!(
                "warning: the * in '{prefix}' is not a wildcard, and matches only itself. Did you mean the prefix '{start}'?"
            ));
        }
    }
}
