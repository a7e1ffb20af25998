//! Parses the expiry commands, and the expiry options of other commands.

use super::keys::on_key;
use super::{Arguments, number};
use crate::call::Call;
use crate::operation::{Deed, Ends, ExpiryRule, Look};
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
pub(super) fn ends_after_now(
    arguments: &Arguments<'_>,
    word: &[u8],
    unit: Unit,
) -> Result<Ends, Reply> {
    let millis = unit.millis(number(word)?).filter(|millis| *millis > 0);
    let at = millis.and_then(|millis| millis.checked_add(now(arguments)));
    at.map(Ends::At).ok_or_else(|| invalid(arguments))
}

/// Parses the option `ex`, `px`, `exat` or `pxat` with its argument.
pub(super) fn ends_of_word(
    arguments: &Arguments<'_>,
    option: &[u8],
    word: &[u8],
) -> Result<Ends, Reply> {
    let unit = if option.starts_with(b"p") { Unit::Millis } else { Unit::Seconds };
    if !option.ends_with(b"at") {
        return ends_after_now(arguments, word, unit);
    }
    let at = unit.millis(number(word)?).filter(|at| *at > 0);
    at.map(Ends::Exactly).ok_or_else(|| invalid(arguments))
}

pub(super) fn expire(arguments: &Arguments<'_>) -> Parsed {
    change(arguments, Unit::Seconds, now(arguments))
}

pub(super) fn pexpire(arguments: &Arguments<'_>) -> Parsed {
    change(arguments, Unit::Millis, now(arguments))
}

pub(super) fn expireat(arguments: &Arguments<'_>) -> Parsed {
    change(arguments, Unit::Seconds, 0)
}

pub(super) fn pexpireat(arguments: &Arguments<'_>) -> Parsed {
    change(arguments, Unit::Millis, 0)
}

/// `EXPIRE key time [NX | XX | GT | LT ...]`. A time in the past deletes the key.
fn change(arguments: &Arguments<'_>, unit: Unit, since: i64) -> Parsed {
    let mut rule = ExpiryRule::default();
    for word in &arguments.words[3..] {
        match &word.to_ascii_lowercase()[..] {
            b"nx" => rule.none = true,
            b"xx" => rule.some = true,
            b"gt" => rule.earlier = true,
            b"lt" => rule.later = true,
            _ => {
                let option = String::from_utf8_lossy(word);
                return Err(Reply::error(format_args!("Unsupported option {option}")));
            }
        }
    }
    if rule.none && (rule.some || rule.earlier || rule.later) {
        let text = "NX and XX, GT or LT options at the same time are not compatible";
        return Err(Reply::error(text));
    }
    if rule.earlier && rule.later {
        return Err(Reply::error("GT and LT options at the same time are not compatible"));
    }
    let at = unit.millis(arguments.number(2)?).and_then(|millis| millis.checked_add(since));
    let at = at.ok_or_else(|| invalid(arguments))?;
    let ends = if since == 0 { Ends::Exactly(at) } else { Ends::At(at) };
    on_key(arguments, Deed::Expire(ends, rule))
}

pub(super) fn persist(arguments: &Arguments<'_>) -> Parsed {
    on_key(arguments, Deed::Persist)
}

fn look(arguments: &Arguments<'_>, is_absolute: bool, in_millis: bool) -> Parsed {
    on_key(arguments, Deed::Look(Look::Expiry { is_absolute, in_millis }))
}

pub(super) fn ttl(arguments: &Arguments<'_>) -> Parsed {
    look(arguments, false, false)
}

pub(super) fn pttl(arguments: &Arguments<'_>) -> Parsed {
    look(arguments, false, true)
}

pub(super) fn expiretime(arguments: &Arguments<'_>) -> Parsed {
    look(arguments, true, false)
}

pub(super) fn pexpiretime(arguments: &Arguments<'_>) -> Parsed {
    look(arguments, true, true)
}
