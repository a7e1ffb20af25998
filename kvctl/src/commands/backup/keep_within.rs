//! The value of `prune --keep-within`. Other backup programs read `6m` as months, and `30` as days.

use std::str::FromStr;
use std::time::Duration;

use crate::input::parse_duration;

/// No month is longer.
const DAYS_PER_MONTH: f64 = 31.0;

#[derive(Clone, Debug)]
pub struct KeepWithin {
    /// The longest reading.
    pub period: Duration,
    pub warning: Option<String>,
}

impl FromStr for KeepWithin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let period = parse_duration(text)?;
        let Some([shorter, longer]) = readings(text) else {
            return Ok(Self { period, warning: None });
        };

        let warning = format!(
            "warning: --keep-within {text} is ambiguous, so this keeps {longer}; write {shorter} or {longer}"
        );
        Ok(Self {
            period: parse_duration(&longer).unwrap_or(Duration::MAX),
            warning: Some(warning),
        })
    }
}

/// Returns the exact spellings of a valid duration that has two readings, the shorter first.
fn readings(text: &str) -> Option<[String; 2]> {
    if let Ok(number) = text.parse::<f64>() {
        return Some([format!("{number}s"), format!("{number}d")]);
    }

    // After hours or before seconds, `m` can only mean minutes.
    let (start, end) = text.split_once('m')?;
    let has_seconds =
        end.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit.starts_with('s'));
    if end.starts_with(char::is_alphabetic) || start.contains('h') || has_seconds {
        return None;
    }

    let before =
        start.trim_end().trim_end_matches(|digit: char| digit.is_ascii_digit() || digit == '.');
    let months: f64 = start[before.len()..].trim().parse().ok()?;
    Some([format!("{start}min{end}"), format!("{before}{}d{end}", months * DAYS_PER_MONTH)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_period_keeps_its_longer_reading_and_names_both() {
        for (text, shorter, longer) in [
            ("6m", "6min", "186d"),
            ("30", "30s", "30d"),
            ("1m15d3h", "1min15d3h", "31d15d3h"),
            ("2w 1.5 m", "2w 1.5 min", "2w 46.5d"),
        ] {
            let parsed: KeepWithin = text.parse().unwrap();
            assert_eq!(Ok(parsed.period), parse_duration(longer));
            assert!(parsed.warning.unwrap().ends_with(&format!("{shorter} or {longer}")), "{text}");
        }

        for text in ["6min", "30s", "7d", "1h30m", "5m30s", "500ms", "2 minutes"] {
            let parsed: KeepWithin = text.parse().unwrap();
            assert_eq!((Ok(parsed.period), parsed.warning), (parse_duration(text), None));
        }
    }
}
