//! Parses the expiry commands, and the expiry options of other commands.

use super::{Arguments, Parsed, number};
use crate::operation::{Expiry, ExpiryRule, Lookup, OperationKind};
use crate::reply::Reply;

/// Converts a time to milliseconds. The commands and options that take milliseconds begin with `p`.
fn millis(name: &[u8], time: &[u8]) -> Result<Option<i64>, Reply> {
    let factor = if name.starts_with(b"p") { 1 } else { 1000 };
    Ok(number(time)?.checked_mul(factor))
}

fn invalid(arguments: &Arguments<'_>) -> Reply {
    Reply::error(format_args!("invalid expire time in '{}' command", arguments.name))
}

/// Returns the expiry for a time in milliseconds, which is a Unix time if the name of its command or
/// option ends with `at`. Returns `None` after an overflow.
fn expiry(arguments: &Arguments<'_>, name: &[u8], millis: i64) -> Option<Expiry> {
    if name.ends_with(b"at") {
        return Some(Expiry::Absolute(millis));
    }
    let now_ms = i64::try_from(arguments.origin.now_ms).unwrap_or(i64::MAX);
    millis.checked_add(now_ms).map(Expiry::FromTtl)
}

/// Parses the positive time of `setex` or `psetex`, or of the option `ex`, `px`, `exat` or `pxat`.
pub(super) fn parse_expiry(
    arguments: &Arguments<'_>,
    name: &[u8],
    time: &[u8],
) -> Result<Expiry, Reply> {
    let millis = millis(name, time)?.filter(|millis| *millis > 0);
    millis.and_then(|millis| expiry(arguments, name, millis)).ok_or_else(|| invalid(arguments))
}

/// `EXPIRE key time [NX | XX | GT | LT ...]`, and its three other forms. A time in the past deletes
/// the key.
pub(super) fn expire(arguments: &Arguments<'_>) -> Parsed {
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

    let name = arguments.name.as_bytes();
    let millis = millis(name, &arguments.words[2])?;
    let expiry = millis.and_then(|millis| expiry(arguments, name, millis));
    let expiry = expiry.ok_or_else(|| invalid(arguments))?;
    arguments.on_key(OperationKind::Expire(expiry, rule))
}

pub(super) fn persist(arguments: &Arguments<'_>) -> Parsed {
    let rule = ExpiryRule { if_has_expiry: true, ..ExpiryRule::default() };
    arguments.on_key(OperationKind::Expire(Expiry::Never, rule))
}

/// `TTL`, `PTTL`, `EXPIRETIME` or `PEXPIRETIME`.
pub(super) fn report(arguments: &Arguments<'_>) -> Parsed {
    let is_absolute = arguments.name.ends_with("time");
    let in_millis = arguments.name.starts_with('p');
    arguments.lookup(Lookup::Expiry { is_absolute, in_millis })
}
