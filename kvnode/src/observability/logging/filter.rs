//! Parses the `log_level` setting: a default level, per-module levels, or both, as in
//! `info,kvnode::http=debug`.

use thiserror::Error;
use tracing_subscriber::filter::{LevelFilter, Targets};

/// The modules that the manual's examples name, each with a module that its level also applies to.
const ALIASES: [(&str, &str); 2] =
    [("kvnode::http", "kvnode::frontend"), ("kvnode::router", "kvnode::replica")];

/// An invalid log level.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "invalid level {word:?}: use off, error, warn, info, debug or trace, or MODULE=LEVEL for one \
     module"
)]
pub(crate) struct FilterError {
    word: String,
}

/// Parses the setting. A module without a level is rejected: it is more often a misspelled level,
/// which would silence all logging.
pub(super) fn parse(text: &str) -> Result<Targets, FilterError> {
    // `h2` warns about every client error, so a client could flood the log.
    let mut targets = Targets::new().with_target("h2", LevelFilter::OFF);
    for part in text.split(',').map(str::trim) {
        targets = match part.split_once('=') {
            Some((module, word)) => {
                let level = level(word)?;
                let aliased = ALIASES.iter().filter(|(old, _)| *old == module);
                let aliased = aliased.map(|(_, new)| (*new, level));
                targets.with_target(module, level).with_targets(aliased)
            }
            None => targets.with_default(level(part)?),
        };
    }
    Ok(targets)
}

/// Validates the setting and returns it with the standard level names.
pub(crate) fn standard_level(text: &str) -> Result<String, FilterError> {
    let standard = |part: &str| {
        let word = part.rsplit('=').next().unwrap_or_default();
        match word.trim().eq_ignore_ascii_case("warning") {
            true => format!("{}warn", &part[..part.len() - word.len()]),
            false => part.to_owned(),
        }
    };
    let text = text.split(',').map(standard).collect::<Vec<_>>().join(",");
    parse(&text).map(|_| text)
}

fn level(word: &str) -> Result<LevelFilter, FilterError> {
    let invalid = || FilterError { word: word.to_owned() };
    if word.is_empty() {
        return Err(invalid());
    }
    word.parse().map_err(|_| invalid())
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn a_filter_names_levels_for_all_and_for_modules() {
        let filter = parse("info, kvnode::http=debug").expect("it is well-formed");
        assert!(filter.would_enable("kvnode::node", &Level::INFO));
        assert!(!filter.would_enable("kvnode::node", &Level::DEBUG));
        assert!(filter.would_enable("kvnode::http::serve", &Level::DEBUG));
        assert!(filter.would_enable("kvnode::frontend::accept", &Level::DEBUG));
        let router = parse("kvnode::router=debug").expect("it is well-formed");
        assert!(router.would_enable("kvnode::replica::store", &Level::DEBUG));
        assert!(!filter.would_enable("h2::proto::streams", &Level::ERROR));
        let filter = parse("info,h2=debug").expect("it is well-formed");
        assert!(filter.would_enable("h2::proto::streams", &Level::DEBUG));
        let quiet = parse("off").expect("it is well-formed");
        assert!(!quiet.would_enable("kvnode", &Level::ERROR));
    }

    #[test]
    fn a_misspelt_level_is_named() {
        for (text, word) in [
            ("kvnode::inof", "kvnode::inof"),
            ("info,kvnode=", ""),
            ("a=b=c", "b=c"),
            ("kvnode::kvnode", "kvnode::kvnode"),
            ("", ""),
        ] {
            assert_eq!(parse(text), Err(FilterError { word: word.to_owned() }), "{text:?}");
        }
    }
}
