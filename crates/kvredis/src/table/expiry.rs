//! Parses the expiry commands, and the expiry options of other commands.

use super::keys::on_key;
use super::{Arguments, number};
use crate::call::Call;
use crate::operation::{Expiry, ExpiryRule, Lookup, OperationKind};
use crate::reply::Reply;

type Parsed = Result<Call, Reply>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Seconds,
    Millis,
}

impl Unit {
    fn millis(self, number: i64) -> Option<i64> {
        match self {
            Self::Seconds => number.checked_mul(1000),
            Self::Millis => Some(number),
        }
    }
}

fn invalid(arguments: &Arguments<'_>) -> Reply {
    Reply::error(format_args!("invalid expire time in '{}' command", arguments.name))
}

fn now(arguments: &Arguments<'_>) -> i64 {
    i64::try_from(arguments.origin.now_ms).unwrap_or(i64::MAX)
}

/// Parses a positive TTL.
pub(super) fn parse_ttl(
    arguments: &Arguments<'_>,
    word: &[u8],
    unit: Unit,
) -> Result<Expiry, Reply> {
    let millis = unit.millis(number(word)?).filter(|millis| *millis > 0);
    let at = millis.and_then(|millis| millis.checked_add(now(arguments)));
    at.map(Expiry::FromTtl).ok_or_else(|| invalid(arguments))
}

/// Parses the option `ex`, `px`, `exat` or `pxat` with its argument.
pub(super) fn parse_expiry_option(
    arguments: &Arguments<'_>,
    option: &[u8],
    word: &[u8],
) -> Result<Expiry, Reply> {
    let unit = if option.starts_with(b"p") { Unit::Millis } else { Unit::Seconds };
    if !option.ends_with(b"at") {
        return parse_ttl(arguments, word, unit);
    }
    let at = unit.millis(number(word)?).filter(|at| *at > 0);
    at.map(Expiry::Absolute).ok_or_else(|| invalid(arguments))
}

pub(super) fn expire(arguments: &Arguments<'_>) -> Parsed {
    parse_expire(arguments, Unit::Seconds, now(arguments))
}

pub(super) fn pexpire(arguments: &Arguments<'_>) -> Parsed {
    parse_expire(arguments, Unit::Millis, now(arguments))
}

pub(super) fn expireat(arguments: &Arguments<'_>) -> Parsed {
    parse_expire(arguments, Unit::Seconds, 0)
}

pub(super) fn pexpireat(arguments: &Arguments<'_>) -> Parsed {
    parse_expire(arguments, Unit::Millis, 0)
}

/// `EXPIRE key time [NX | XX | GT | LT ...]`. A time in the past deletes the key.
fn parse_expire(arguments: &Arguments<'_>, unit: Unit, since: i64) -> Parsed {
    let mut rule = ExpiryRule::default();
    for word in &arguments.words[3..] {
        match &word.to_ascii_lowercase()[..] {
            b"nx" => rule.if_no_expiry = true,
            b"xx" => rule.if_has_expiry = true,
            b"gt" => rule.if_greater = true,
            b"lt" => rule.if_less = true,
            _ => {
                let option = String::from_utf8_lossy(word);
                return Err(Reply::error(format_args!("Unsupported option {option}")));
            }
        }
    }
    if rule.if_no_expiry && (rule.if_has_expiry || rule.if_greater || rule.if_less) {
        let text = "NX and XX, GT or LT options at the same time are not compatible";
        return Err(Reply::error(text));
    }
    if rule.if_greater && rule.if_less {
        return Err(Reply::error("GT and LT options at the same time are not compatible"));
    }
    let at = unit.millis(arguments.number(2)?).and_then(|millis| millis.checked_add(since));
    let at = at.ok_or_else(|| invalid(arguments))?;
    let expiry = if since == 0 { Expiry::Absolute(at) } else { Expiry::FromTtl(at) };
    on_key(arguments, OperationKind::Expire(expiry, rule))
}

pub(super) fn persist(arguments: &Arguments<'_>) -> Parsed {
    let rule = ExpiryRule { if_has_expiry: true, ..ExpiryRule::default() };
    on_key(arguments, OperationKind::Expire(Expiry::Never, rule))
}

fn lookup(arguments: &Arguments<'_>, is_absolute: bool, in_millis: bool) -> Parsed {
    on_key(arguments, OperationKind::Lookup(Lookup::Expiry { is_absolute, in_millis }))
}

pub(super) fn ttl(arguments: &Arguments<'_>) -> Parsed {
    lookup(arguments, false, false)
}

pub(super) fn pttl(arguments: &Arguments<'_>) -> Parsed {
    lookup(arguments, false, true)
}

pub(super) fn expiretime(arguments: &Arguments<'_>) -> Parsed {
    lookup(arguments, true, false)
}

pub(super) fn pexpiretime(arguments: &Arguments<'_>) -> Parsed {
    lookup(arguments, true, true)
}
