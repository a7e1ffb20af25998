//! Converts between the access in the cluster state and its form in the API.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvapi::access::{AccessList, ENTRIES_MAX, PREFIX_BYTES_MAX, REVOKED_MAX, StoreTokenRequest};
use kvapi::batch::decode_base64;
use kvapi::paths::encode_key64;
use kvapi::quotas::QuotaRequest;
use kvapi::token::{self, check_name, format_fingerprint, parse_fingerprint};
use kvapi::words::printable;
use kvcore::cluster::{
    AccessToken, AccessTokenId, AccessTokens, ClusterState, Quota, RateLimit, RateLimits, Scopes,
};

use super::{AccessRejection, QuotaBytes};

const _: () = {
    assert!(ENTRIES_MAX == AccessToken::COUNT_MAX);
    assert!(ENTRIES_MAX == RateLimit::COUNT_MAX && ENTRIES_MAX == Quota::COUNT_MAX);
    assert!(REVOKED_MAX == AccessTokens::REVOKED_MAX);
    assert!(PREFIX_BYTES_MAX == RateLimit::PREFIX_BYTES_MAX);
};

pub(super) type QuotaSizes = BTreeMap<Bytes, QuotaBytes>;

/// Returns the tokens, rate limits and quotas of a cluster.
#[must_use]
pub fn list_of(state: &ClusterState) -> AccessList {
    let record = |(id, token): (&AccessTokenId, &AccessToken)| {
        let fingerprint = format_fingerprint(id.0, &token.hash);
        let scopes = describe_scopes(&token.scopes);
        StoreTokenRequest::new(token.name.clone(), fingerprint, scopes, token.expires_at_ms)
    };
    let mut tokens: Vec<_> = state.access_tokens.by_id.iter().map(record).collect();
    tokens.sort_by(|one, other| one.name.cmp(&other.name));

    let rate_limits = state.rate_limits.iter().map(|(prefix, limit)| {
        let (prefix, prefix_b64) = text_or_base64(prefix);
        let RateLimit { reads, writes } = *limit;
        kvapi::rate_limits::RateLimit { prefix, prefix_b64, reads, writes }
    });
    let quotas = state.quotas.iter().map(|(prefix, stored)| {
        let mut quota = QuotaRequest::default();
        (quota.prefix, quota.prefix_b64) = text_or_base64(prefix);
        quota.bytes = Some(stored.bytes_max);
        quota
    });

    let mut list = AccessList::default();
    list.cluster_id = state.cluster.to_string();
    list.origins = state.copied_access.origins.iter().map(ToString::to_string).collect();
    list.tokens = tokens;
    list.revoked = state.access_tokens.revoked.iter().map(|id| format!("{:016x}", id.0)).collect();
    list.rate_limits = rate_limits.collect();
    list.quotas = quotas.collect();
    list
}

/// Returns stored scopes in the API's form.
#[must_use]
pub fn describe_scopes(scopes: &Scopes) -> token::Scopes {
    let text = |prefixes: &[Bytes]| {
        prefixes.iter().map(|prefix| String::from_utf8_lossy(prefix).into_owned()).collect()
    };
    let Scopes { read, write, metrics, view, admin } = scopes;

    token::Scopes {
        read: text(read),
        write: text(write),
        metrics: *metrics,
        view: *view,
        admin: *admin,
    }
}

/// Returns requested scopes in their stored form.
///
/// # Errors
/// Describes why the scopes are invalid.
pub fn parse_scopes(requested: &token::Scopes) -> Result<Scopes, String> {
    requested.check()?;

    let token::Scopes { read, write, metrics, view, admin } = requested.clone();
    let bytes = |prefixes: Vec<String>| prefixes.into_iter().map(Bytes::from).collect();
    Ok(Scopes { read: bytes(read), write: bytes(write), metrics, view, admin })
}

pub(super) fn quota_sizes(state: &ClusterState) -> QuotaSizes {
    let size = |(prefix, quota): (&Bytes, &Quota)| (prefix.clone(), QuotaBytes(quota.bytes_max));
    state.quotas.iter().map(size).collect()
}

pub(super) fn parse_tokens(
    records: &[StoreTokenRequest],
) -> Result<Vec<(AccessTokenId, AccessToken)>, AccessRejection> {
    let mut ids = BTreeSet::new();
    let mut names = BTreeSet::new();
    let mut tokens = Vec::new();

    for StoreTokenRequest { name, fingerprint, scopes, expires_at_ms, .. } in records {
        check_name(name).map_err(AccessRejection::Malformed)?;
        let invalid = |reason: &str| AccessRejection::Malformed(format!("token {name}: {reason}"));

        let (id, hash) = parse_fingerprint(fingerprint)
            .ok_or_else(|| invalid("`fingerprint` must be an ID and a hash, in hexadecimal"))?;
        let scopes = parse_scopes(scopes).map_err(|reason| invalid(&reason))?;
        if !ids.insert(id) || !names.insert(name) {
            return Err(invalid("its name or ID is listed twice"));
        }

        let token = AccessToken { name: name.clone(), hash, scopes, expires_at_ms: *expires_at_ms };
        tokens.push((AccessTokenId(id), token));
    }
    Ok(tokens)
}

pub(super) fn parse_ids(ids: &[String]) -> Result<Vec<AccessTokenId>, AccessRejection> {
    let parse = |text: &String| {
        u64::from_str_radix(text, 16).map(AccessTokenId).map_err(|_invalid| {
            AccessRejection::Malformed("a token's ID must be 16 hexadecimal digits".to_owned())
        })
    };
    ids.iter().map(parse).collect()
}

/// Leaves out the limits without a rate.
pub(super) fn parse_rate_limits(
    limits: &[kvapi::rate_limits::RateLimit],
) -> Result<RateLimits, AccessRejection> {
    by_prefix(limits.iter().map(|listed| {
        let limit = RateLimit { reads: listed.reads, writes: listed.writes };
        let limit = (limit != RateLimit::default()).then_some(limit);
        (listed.prefix.as_deref(), listed.prefix_b64.as_deref(), limit)
    }))
}

/// Leaves out the quotas without a size.
pub(super) fn parse_quotas(quotas: &[QuotaRequest]) -> Result<QuotaSizes, AccessRejection> {
    by_prefix(quotas.iter().map(|listed| {
        (listed.prefix.as_deref(), listed.prefix_b64.as_deref(), listed.bytes.map(QuotaBytes))
    }))
}

/// Each entry has its prefix as text or as base64, and its limit.
fn by_prefix<'a, L>(
    entries: impl Iterator<Item = (Option<&'a str>, Option<&'a str>, Option<L>)>,
) -> Result<BTreeMap<Bytes, L>, AccessRejection> {
    let mut limits = BTreeMap::new();

    for (text, base64, limit) in entries {
        let prefix = match (text, base64) {
            (Some(text), None) => Some(text.as_bytes().to_vec()),
            (None, Some(base64)) => decode_base64(base64),
            (Some(_), Some(_)) | (None, None) => None,
        };
        let prefix = prefix.filter(|prefix| prefix.len() <= PREFIX_BYTES_MAX).ok_or_else(|| {
            AccessRejection::Malformed(format!(
                "each rate limit and quota needs either `prefix` or `prefix_b64`, of at most \
                 {PREFIX_BYTES_MAX} bytes"
            ))
        })?;

        let Some(limit) = limit else { continue };
        if limits.insert(Bytes::from(prefix.clone()), limit).is_some() {
            let reason = format!("the prefix \"{}\" is listed twice", printable(&prefix));
            return Err(AccessRejection::Malformed(reason));
        }
    }
    Ok(limits)
}

fn text_or_base64(prefix: &[u8]) -> (Option<String>, Option<String>) {
    match str::from_utf8(prefix) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(encode_key64(prefix))),
    }
}
