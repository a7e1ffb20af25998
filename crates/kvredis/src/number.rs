//! Parses and adds numbers as Redis does.

use bytes::Bytes;
use rust_decimal::Decimal;

use crate::reply::Reply;

/// Parses an integer in Redis's canonical form: no whitespace, plus sign or leading zeros.
pub fn integer(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let is_canonical = text == b"0" || matches!(digits.first(), Some(b'1'..=b'9'));
    if !is_canonical {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// A floating-point number, kept as the text that the client sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Float(String);

impl Float {
    /// Parses a number without whitespace. Accepts infinity and rejects NaN.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        text.parse::<f64>().ok().filter(|number| !number.is_nan()).map(|_| Self(text.to_owned()))
    }

    pub fn is_infinite(&self) -> bool {
        self.0.parse().is_ok_and(f64::is_infinite)
    }

    /// Adds this number to `other`, or to 0. Redis computes with 80-bit floats and prints 17
    /// decimals, so that 0.1 + 0.2 is 0.3. Decimal arithmetic reproduces those results, and `f64`
    /// would not.
    pub fn added_to(&self, other: Option<&Self>) -> Result<Bytes, Reply> {
        const DECIMALS: u32 = 17;
        let texts = [&self.0[..], other.map_or("0", |other| &other.0)];
        let decimal = |text: &str| text.parse().or_else(|_| Decimal::from_scientific(text)).ok();
        let [one, two] = texts.map(decimal);
        if let Some(sum) = one.zip(two).and_then(|(one, two)| one.checked_add(two)) {
            return Ok(sum.round_dp(DECIMALS).normalize().to_string().into());
        }
        match texts.iter().filter_map(|text| text.parse::<f64>().ok()).sum::<f64>() {
            // The sum rounds to zero at 17 decimals.
            sum if sum.abs() < 5e-18 => Ok("0".into()),
            sum if sum.is_finite() => Ok(sum.to_string().into()),
            _ => Err(Reply::error("increment would produce NaN or Infinity")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_printed_as_redis_prints_them() {
        let float = |text: &str| Float::parse(text.as_bytes());
        let sum = |one, two| float(one).unwrap().added_to(float(two).as_ref());
        let cases = [
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "2.0e2", "5200"),
            ("-0.25", "0.25", "0"),
            ("17179869184", "1.5", "17179869185.5"),
            ("-1e-30", "0", "0"),
            ("1e30", "0", "1000000000000000000000000000000"),
        ];
        for (one, two, expected) in cases {
            assert_eq!(sum(one, two), Ok(expected.into()));
        }
        assert!(sum("+inf", "1").is_err());
        assert_eq!([" 1", "1 ", "nan", "", "1_0"].map(float), [const { None }; 5]);
    }

    #[test]
    fn only_canonical_integers_are_accepted() {
        let number = |text: &str| integer(text.as_bytes());
        assert_eq!(number("0"), Some(0));
        assert_eq!(number("-12"), Some(-12));
        assert_eq!(number("9223372036854775807"), Some(i64::MAX));
        assert_eq!(number("-9223372036854775808"), Some(i64::MIN));
        for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "1.0", "9223372036854775808", "--1"] {
            assert_eq!(number(text), None, "{text}");
        }
    }
}
