//! Parsers for durations, sizes, numbers, booleans and lists. An error states the expected form;
//! the caller adds the name of the input.

use std::sync::LazyLock;
use std::time::Duration;

use fundu::{CustomDurationParser, CustomTimeUnit, TimeUnit};
use rust_decimal::Decimal;

/// Longer text is rejected without parsing.
const TEXT_BYTES_MAX: usize = 100;
/// Small enough that the sum of a few sizes stays below 2^64.
const SIZE_MAX: u64 = 1_000_000_000_000_000_000;
/// Small enough to add to any clock without overflow, even in milliseconds.
const DURATION_MAX: Duration = Duration::from_secs(1_000_000 * 365 * 24 * 3600);

/// Months and years are omitted: they have no fixed length, and `5M` more often means minutes.
const TIME_UNITS: [CustomTimeUnit<'static>; 6] = [
    CustomTimeUnit::with_default(TimeUnit::MilliSecond, &["ms", "msec"]),
    CustomTimeUnit::with_default(TimeUnit::Second, &["s", "sec", "secs", "second", "seconds"]),
    CustomTimeUnit::with_default(TimeUnit::Minute, &["m", "min", "mins", "minute", "minutes"]),
    CustomTimeUnit::with_default(TimeUnit::Hour, &["h", "hr", "hour", "hours"]),
    CustomTimeUnit::with_default(TimeUnit::Day, &["d", "day", "days"]),
    CustomTimeUnit::with_default(TimeUnit::Week, &["w", "week", "weeks"]),
];

/// Parses `500ms`, `1.5s`, `1h30m`, `2 days` or plain seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    static PARSER: LazyLock<CustomDurationParser<'static>> = LazyLock::new(|| {
        let builder = CustomDurationParser::builder().time_units(&TIME_UNITS);
        builder.allow_time_unit_delimiter().parse_multiple(None).disable_infinity().build()
    });
    let is_complete = |text: &&str| {
        // Reject `1h30` and `1 30m`, in which a number lacks its unit.
        let has_units = text.ends_with(char::is_alphabetic) && !has_gap_between_digits(text);
        (has_units || text.parse::<f64>().is_ok()) && text.matches('.').count() <= units_in(text)
    };
    let parsed =
        trim_within_limit(text).filter(is_complete).and_then(|text| PARSER.parse(text).ok());
    let parsed = parsed.and_then(|it| Duration::try_from(it).ok()).filter(|it| *it <= DURATION_MAX);
    parsed.ok_or_else(|| "expected a duration such as 500ms, 5s, 1h30m or 7d".to_owned())
}

/// Parses `4096`, `10 MiB`, `512Mi`, `1.5GB` or `1e6`. Units with an `i` are powers of 1024, and
/// the others are powers of 1000.
pub fn size(text: &str) -> Result<u64, String> {
    let text = trim_within_limit(text).filter(|text| !has_gap_between_digits(text));
    // `parse_size` requires a leading digit.
    let text =
        text.map(|text| if text.starts_with('.') { format!("0{text}") } else { text.into() });
    let parsed = text.and_then(|text| parse_size::parse_size(text).ok());
    let parsed = parsed.filter(|bytes| *bytes <= SIZE_MAX);
    parsed.ok_or_else(|| "expected a size such as 4096, 64KiB or 10GB".to_owned())
}

/// Parses an integer. Also accepts forms such as `1_000`, `1000.0` and `1e3`.
pub fn whole<T: TryFrom<i128>>(text: &str) -> Result<T, String> {
    let exact = |text: &str| match text.split_once(['e', 'E']) {
        Some((digits, _)) => {
            Decimal::from_str_exact(digits).and(Decimal::from_scientific(text)).ok()
        }
        None => Decimal::from_str_exact(text).ok(),
    };
    if is_grouped(text.trim(), &['.']) {
        return Err(
            "the point is ambiguous: write the number without a thousands separator".to_owned()
        );
    }
    let number = trim_within_limit(text).and_then(exact).filter(Decimal::is_integer);
    let number = number.ok_or("expected a whole number")?.normalize().mantissa();
    T::try_from(number).map_err(|_| "the number is out of range".to_owned())
}

/// Whether a number is in scientific notation with digits omitted, as after a spreadsheet has
/// rounded it: `1.90001E+12`.
#[must_use]
pub fn is_rounded(text: &str) -> bool {
    let Some((digits, exponent)) = text.trim().split_once(['e', 'E']) else { return false };
    let decimals = digits.split_once(['.', ',']).map_or(0, |(_, decimals)| decimals.len());
    digits.replace(',', ".").parse::<f64>().is_ok()
        && exponent.parse::<usize>().is_ok_and(|it| it > decimals)
}

/// Parses `true`, `yes`, `on`, `1` or their opposites, ignoring case.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Returns the trimmed, non-empty items of a comma-separated list.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Whether a number uses one of `marks` as a thousands separator, as in `34,000`.
#[must_use]
pub fn is_grouped(text: &str, marks: &[char]) -> bool {
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    text.split_once(marks).is_some_and(|(first, rest)| {
        let is_first =
            (1..=3).contains(&first.len()) && is_digits(first) && !first.starts_with('0');
        is_first && rest.split(marks).all(|group| group.len() == 3 && is_digits(group))
    })
}

fn trim_within_limit(text: &str) -> Option<&str> {
    Some(text.trim()).filter(|text| text.len() <= TEXT_BYTES_MAX)
}

fn has_gap_between_digits(text: &str) -> bool {
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    words.windows(2).any(|pair| pair[0].ends_with(is_numeric) && pair[1].starts_with(is_numeric))
}

/// Counts the units in a duration. A plain number counts as having one unit.
fn units_in(text: &str) -> usize {
    text.split(|it: char| !it.is_alphabetic()).filter(|word| !word.is_empty()).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_fractions_and_several_units() {
        for (text, millis) in [
            ("5", 5000),
            ("0", 0),
            ("1.5s", 1500),
            (".5s", 500),
            ("5.s", 5000),
            ("250ms", 250),
            (" 5 s ", 5000),
            ("1.2345h", 4_444_200),
            ("1.5d", 129_600_000),
            ("1h30m", 5_400_000),
            ("1h 30min", 5_400_000),
            ("1h0m0.5s", 3_600_500),
            ("2 weeks", 1_209_600_000),
            ("1e3", 1_000_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        let wrong = [
            "", "s", "-1s", "1h-5m", "1h30", "1 30m", "5M", "1y", "1,5s", "1.2.3s", "inf", "1e400",
        ];
        for text in wrong {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("4096B", 4096),
            ("10 MiB", 10 << 20),
            ("512Mi", 512 << 20),
            ("10GB", 10_000_000_000),
            ("10gb", 10_000_000_000),
            ("1.5KiB", 1536),
            (".5KB", 500),
            ("1e6", 1_000_000),
            ("24TiB", 24 << 40),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "KiB", "-1", "1,5GB", "1 5GB", "50%", "1XB", "99999999999999999GiB"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn whole_numbers_are_exact() {
        for text in ["1900000000000", " 1900000000000.0", "1.9e12", "1.9E+12", "1_900_000_000_000"]
        {
            assert_eq!(whole(text), Ok(1_900_000_000_000_u64), "{text}");
        }
        assert_eq!(whole("18446744073709551615"), Ok(u64::MAX));
        assert_eq!(whole("-2.0"), Ok(-2_i64));
        for text in
            ["", "1.5", "1e-1", "-1", "1,000", "4.000", "1e400", "18446744073709551616", "0x10"]
        {
            assert!(whole::<u64>(text).is_err(), "{text}");
        }
    }
}
