//! The sections `[[tokens]]`, `[[limits]]` and `[[quotas]]` of a cluster's file.

use std::collections::BTreeSet;
use std::ops::Range;

use chrono::DateTime;
use kvapi::access::{ENTRIES_MAX, PREFIX_BYTES_MAX, StoreTokenRequest};
use kvapi::moment::utc_millis;
use kvapi::quotas::QuotaRequest;
use kvapi::rate_limits::RateLimit;
use kvapi::token::{Scopes, check_name, format_fingerprint, parse_fingerprint};
use serde::Deserialize;
use toml::{Spanned, Value};

use crate::commands::apply::file::{Field, Invalid, line, optional, required};
use crate::commands::apply::settings::format_size;
use crate::commands::limit::parse_quota_size;
use crate::input::whole;
use crate::output::{key_of, printable};

/// The validated sections. `None` stands for a section that the file lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredAccess {
    pub(super) tokens: Option<Vec<StoreTokenRequest>>,
    pub(super) limits: Option<Vec<RateLimit>>,
    pub(super) quotas: Option<Vec<QuotaRequest>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawToken {
    name: Field,
    fingerprint: Spanned<String>,
    #[serde(default)]
    read: Vec<String>,
    #[serde(default)]
    write: Vec<String>,
    #[serde(default)]
    metrics: bool,
    #[serde(default)]
    view: bool,
    #[serde(default)]
    admin: bool,
    expires: Option<Field>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawLimit {
    prefix: Option<String>,
    prefix_b64: Option<String>,
    reads: Option<Field>,
    writes: Option<Field>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawQuota {
    prefix: Option<String>,
    prefix_b64: Option<String>,
    bytes: Field,
}

impl DeclaredAccess {
    /// Rejects all that a cluster would reject in any state.
    pub(in crate::commands::apply) fn parse(
        tokens: Option<&[RawToken]>,
        limits: Option<&[Spanned<RawLimit>]>,
        quotas: Option<&[Spanned<RawQuota>]>,
    ) -> Result<Self, Invalid> {
        // A cluster also has its admin token.
        let applications = tokens.iter().copied().flatten().filter(|token| !token.admin).count();
        for (section, count) in [
            ("tokens", tokens.map_or(0, <[_]>::len).max(applications + 1)),
            ("limits", limits.map_or(0, <[_]>::len)),
            ("quotas", quotas.map_or(0, <[_]>::len)),
        ] {
            if count > ENTRIES_MAX {
                let reason = format!("a cluster can have at most {ENTRIES_MAX} {section}");
                return Err(Invalid { span: None, reason });
            }
        }

        Ok(Self {
            tokens: tokens.map(parse_tokens).transpose()?,
            limits: limits.map(parse_limits).transpose()?,
            quotas: quotas.map(parse_quotas).transpose()?,
        })
    }

    /// Formats the sections that have entries.
    pub fn to_toml(&self) -> String {
        let mut text = String::new();

        for StoreTokenRequest { name, fingerprint, scopes, expires_at_ms, .. } in
            self.tokens.iter().flatten()
        {
            text.push_str("\n[[tokens]]\n");
            text.push_str(&string_line("name", Some(name)));
            text.push_str(&string_line("fingerprint", Some(fingerprint)));
            for (key, prefixes) in [("read", &scopes.read), ("write", &scopes.write)] {
                text.push_str(&line(
                    key,
                    (!prefixes.is_empty()).then(|| Value::from(prefixes.clone())),
                ));
            }
            for (key, is_set) in
                [("metrics", scopes.metrics), ("view", scopes.view), ("admin", scopes.admin)]
            {
                text.push_str(&line(key, is_set.then_some(true)));
            }
            // A later time has no form that reads back, and an omitted expiry is kept.
            let expires = expires_at_ms.filter(|at_ms| *at_ms < YEAR_10000_MS).map(utc_millis);
            text.push_str(&string_line("expires", expires.as_ref()));
        }

        for RateLimit { prefix, prefix_b64, reads, writes } in self.limits.iter().flatten() {
            text.push_str("\n[[limits]]\n");
            text.push_str(&string_line("prefix", prefix.as_ref()));
            text.push_str(&string_line("prefix_b64", prefix_b64.as_ref()));
            text.push_str(&line("reads", reads.map(format_count)));
            text.push_str(&line("writes", writes.map(format_count)));
        }

        for quota in self.quotas.iter().flatten() {
            text.push_str("\n[[quotas]]\n");
            text.push_str(&string_line("prefix", quota.prefix.as_ref()));
            text.push_str(&string_line("prefix_b64", quota.prefix_b64.as_ref()));
            text.push_str(&line("bytes", quota.bytes.map(format_size)));
        }
        text
    }
}

const YEAR_10000_MS: u64 = 253_402_300_800_000;

fn string_line(key: &str, value: Option<&String>) -> String {
    line(key, value.map(|text| Value::from(text.as_str())))
}

/// TOML's integers are signed.
fn format_count(count: u64) -> String {
    if i64::try_from(count).is_ok() { count.to_string() } else { format!("\"{count}\"") }
}

fn parse_tokens(raw: &[RawToken]) -> Result<Vec<StoreTokenRequest>, Invalid> {
    let mut tokens: Vec<StoreTokenRequest> = Vec::new();

    for token in raw {
        let name =
            required("name", &token.name, |name| check_name(name).map(|()| name.to_owned()))?;
        let invalid = |span, reason: &str| Invalid {
            span: Some(span),
            reason: format!("token {name}: {reason}"),
        };

        // The text is not quoted in the error, because it may be the secret.
        let (id, hash) = parse_fingerprint(token.fingerprint.get_ref()).ok_or_else(|| {
            let reason = "invalid fingerprint: expected the output of `kvctl token fingerprint`";
            invalid(token.fingerprint.span(), reason)
        })?;
        let scopes = Scopes {
            read: token.read.clone(),
            write: token.write.clone(),
            metrics: token.metrics,
            view: token.view,
            admin: token.admin,
        };
        if scopes == Scopes::default() {
            return Err(invalid(token.name.span(), "set read, write, metrics, view or admin"));
        }
        scopes.check().map_err(|reason| invalid(token.name.span(), &reason))?;

        let expires_at_ms = optional("expires", &token.expires, parse_time)?;
        let record = StoreTokenRequest::new(
            name.clone(),
            format_fingerprint(id, &hash),
            scopes,
            expires_at_ms,
        );
        if tokens.iter().any(|other| other.name == name || other.id() == record.id()) {
            return Err(invalid(token.name.span(), "its name or fingerprint is declared twice"));
        }
        tokens.push(record);
    }
    Ok(tokens)
}

fn parse_limits(raw: &[Spanned<RawLimit>]) -> Result<Vec<RateLimit>, Invalid> {
    let mut seen = BTreeSet::new();
    let mut limits = Vec::new();

    for table in raw {
        let RawLimit { prefix, prefix_b64, reads, writes } = table.get_ref();
        check_prefix((prefix, prefix_b64), table.span(), &mut seen)?;
        if reads.is_none() && writes.is_none() {
            let reason = "a limit needs reads or writes".to_owned();
            return Err(Invalid { span: Some(table.span()), reason });
        }

        limits.push(RateLimit {
            prefix: prefix.clone(),
            prefix_b64: prefix_b64.clone(),
            reads: optional("reads", reads, whole::<u64>)?,
            writes: optional("writes", writes, whole::<u64>)?,
        });
    }
    Ok(limits)
}

fn parse_quotas(raw: &[Spanned<RawQuota>]) -> Result<Vec<QuotaRequest>, Invalid> {
    let mut seen = BTreeSet::new();
    let mut quotas = Vec::new();

    for table in raw {
        let RawQuota { prefix, prefix_b64, bytes } = table.get_ref();
        check_prefix((prefix, prefix_b64), table.span(), &mut seen)?;

        let mut quota = QuotaRequest::default();
        quota.prefix.clone_from(prefix);
        quota.prefix_b64.clone_from(prefix_b64);
        quota.bytes = Some(required("bytes", bytes, parse_quota_size)?);
        quotas.push(quota);
    }
    Ok(quotas)
}

/// Checks the prefix of a limit or quota, and adds it to those that have been `seen` in its section.
fn check_prefix(
    (text, base64): (&Option<String>, &Option<String>),
    span: Range<usize>,
    seen: &mut BTreeSet<Vec<u8>>,
) -> Result<(), Invalid> {
    let reason = match key_of(text.as_deref(), base64.as_deref()) {
        _ if text.is_some() == base64.is_some() => "set either prefix or prefix_b64".to_owned(),
        None => "prefix_b64 is not base64".to_owned(),
        Some(prefix) if prefix.len() > PREFIX_BYTES_MAX => {
            format!("a prefix must be at most {PREFIX_BYTES_MAX} bytes")
        }
        Some(prefix) if seen.contains(&prefix) => {
            format!("the prefix \"{}\" is declared twice", printable(&prefix))
        }
        Some(prefix) => {
            seen.insert(prefix);
            return Ok(());
        }
    };
    Err(Invalid { span: Some(span), reason })
}

fn parse_time(text: &str) -> Result<u64, &'static str> {
    let time = DateTime::parse_from_rfc3339(text).ok();
    let unix_ms = time.and_then(|time| u64::try_from(time.timestamp_millis()).ok());
    unix_ms.ok_or("expected a time with its zone, such as 2030-01-31T00:00:00Z")
}
