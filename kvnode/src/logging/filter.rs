//! The setting `log_level`: a level, levels of modules, or both, as in `info,kvnode::http=debug`.

use thiserror::Error;
use tracing_subscriber::filter::{LevelFilter, Targets};

/// A word in the place of a level that is none.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "invalid level {word:?}: use off, error, warn, info, debug or trace, or MODULE=LEVEL for one \
     module"
)]
pub(crate) struct FilterError {
    word: String,
}

/// Reads the setting. A module without a level is refused: it is more often a misspelt level, which
/// would silence everything.
pub(super) fn parse(text: &str) -> Result<Targets, FilterError> {
    // It warns of whatever a client does wrong, as often as the client likes.
    let mut targets = Targets::new().with_target("h2", LevelFilter::OFF);
    for part in text.split(',').map(str::trim) {
        targets = match part.split_once('=') {
            Some((module, word)) => targets.with_target(module, level(word)?),
            None => targets.with_default(level(part)?),
        };
    }
    Ok(targets)
}

fn level(word: &str) -> Result<LevelFilter, FilterError> {
    let no_level = || FilterError { word: word.to_owned() };
    if word.is_empty() {
        return Err(no_level());
    }
    word.parse().map_err(|_| no_level())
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
        assert!(!filter.would_enable("h2::proto::streams", &Level::ERROR));
        let filter = parse("info,h2=debug").expect("it is well-formed");
        assert!(filter.would_enable("h2::proto::streams", &Level::DEBUG));
        let quiet = parse("off").expect("it is well-formed");
        assert!(!quiet.would_enable("kvnode", &Level::ERROR));
    }

    #[test]
    fn a_misspelt_level_is_named() {
        for (text, word) in [
            ("inof", "inof"),
            ("info,kvnode=", ""),
            ("a=b=c", "b=c"),
            ("kvnode", "kvnode"),
            ("", ""),
        ] {
            assert_eq!(parse(text), Err(FilterError { word: word.to_owned() }), "{text:?}");
        }
    }
}
