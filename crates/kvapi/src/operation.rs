//! The operations of batches and transactions, with the fields that [`BatchOp`] cannot take without
//! breaking programs.

use serde::{Deserialize, Deserializer, Serialize};

use crate::batch::{BatchOp, BatchRequest, OpKind, TtlField, VersionField, deserialize_ops};
use crate::bounded::not_text;

/// The inclusive range that the result of an increment must be in. Needs feature level 18, unless it is
/// the default, which allows any result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Bounds {
    /// The lowest allowed result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min: Option<i64>,
    /// The highest allowed result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max: Option<i64>,
}

impl Bounds {
    /// Creates bounds. `None` leaves a side open.
    #[must_use]
    pub fn new(min: Option<i64>, max: Option<i64>) -> Self {
        Self { min, max }
    }

    /// Creates bounds with only a minimum.
    #[must_use]
    pub fn at_least(min: i64) -> Self {
        Self::new(Some(min), None)
    }

    /// Creates bounds with only a maximum.
    #[must_use]
    pub fn at_most(max: i64) -> Self {
        Self::new(None, Some(max))
    }

    /// Checks that the bounds are open for any operation but an increment, and allow some result.
    ///
    /// # Errors
    /// A message that describes the violated rule.
    pub fn check(self, is_increment: bool) -> Result<(), String> {
        match (self.min, self.max) {
            (Some(_), _) if !is_increment => Err("`min` does not apply to this `op`".to_owned()),
            (_, Some(_)) if !is_increment => Err("`max` does not apply to this `op`".to_owned()),
            (Some(min), Some(max)) if min > max => {
                Err(format!("`min` is {min}, which is greater than the `max` of {max}"))
            }
            _ => Ok(()),
        }
    }
}

/// One operation of a batch or a transaction. Create it from a [`BatchOp`], with `into` or
/// [`BatchOp::within`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Fields")]
#[non_exhaustive]
pub struct Operation {
    /// The operation's type, key, value and conditions.
    #[serde(flatten)]
    pub base: BatchOp,
    /// For `incr`: the allowed results.
    #[serde(flatten)]
    pub bounds: Bounds,
}

impl Operation {
    /// Like [`BatchOp::check`], and also checks the bounds.
    ///
    /// # Errors
    /// A message that describes the first violated rule.
    pub fn check(&self) -> Result<(), String> {
        self.base.check()?;
        self.bounds.check(self.base.op == OpKind::Incr)
    }
}

impl BatchOp {
    /// Makes an `incr` fail like a false condition if its result would be out of bounds.
    #[must_use]
    pub fn within(self, bounds: Bounds) -> Operation {
        Operation { base: self, bounds }
    }
}

impl From<BatchOp> for Operation {
    fn from(base: BatchOp) -> Self {
        base.within(Bounds::default())
    }
}

/// Like [`BatchRequest`], with [`Operation`]s.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OperationsRequest {
    /// Up to 1000 operations.
    #[serde(deserialize_with = "deserialize_ops")]
    pub ops: Vec<Operation>,
    /// As in [`BatchRequest::atomic`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "not_text")]
    pub atomic: bool,
}

impl OperationsRequest {
    /// Creates a batch.
    #[must_use]
    pub fn new(ops: Vec<Operation>, atomic: bool) -> Self {
        Self { ops, atomic }
    }
}

impl From<BatchRequest> for OperationsRequest {
    fn from(BatchRequest { ops, atomic }: BatchRequest) -> Self {
        Self::new(ops.into_iter().map(Operation::from).collect(), atomic)
    }
}

/// Like [`TxnRequest`](crate::txn::TxnRequest), with [`Operation`]s.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TransactionRequest {
    /// Up to 1000 operations.
    #[serde(deserialize_with = "deserialize_ops")]
    pub ops: Vec<Operation>,
}

impl TransactionRequest {
    /// Creates a transaction.
    #[must_use]
    pub fn new(ops: Vec<Operation>) -> Self {
        Self { ops }
    }
}

/// An [`Operation`] as it is parsed. Serde cannot reject unknown fields in a flattened struct.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an operation")]
struct Fields {
    op: OpKind,
    #[serde(default, deserialize_with = "present")]
    key: Nullable<String>,
    #[serde(default, deserialize_with = "present")]
    key_b64: Nullable<String>,
    #[serde(default, deserialize_with = "present")]
    value: Nullable<String>,
    #[serde(default, deserialize_with = "present")]
    value_b64: Nullable<String>,
    #[serde(default, deserialize_with = "present")]
    content_type: Nullable<String>,
    ttl: Option<TtlField>,
    #[serde(default, deserialize_with = "present_number")]
    by: Nullable<i64>,
    #[serde(default, deserialize_with = "present")]
    if_match: Nullable<VersionField>,
    #[serde(default, deserialize_with = "present")]
    if_none_match: Nullable<String>,
    #[serde(default, deserialize_with = "present_number")]
    if_expires_at_ms: Nullable<u64>,
    #[serde(default, deserialize_with = "present_number")]
    min: Nullable<i64>,
    #[serde(default, deserialize_with = "present_number")]
    max: Nullable<i64>,
}

/// `None` for an omitted field, and `Some(None)` for `null`.
type Nullable<T> = Option<Option<T>>;

fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Nullable<T>, D::Error> {
    Option::deserialize(input).map(Some)
}

fn present_number<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Nullable<T>, D::Error> {
    not_text(input).map(Some)
}

impl Fields {
    /// Rejects a `null` that would drop a condition or change an amount. Programs write it when they
    /// lack a value, such as the version of a missing key.
    fn check_nulls(&self) -> Result<(), String> {
        if self.lists_every_field() {
            return Ok(());
        }

        let has_version = matches!(self.if_match, Some(Some(_)));
        let has_condition = has_version || matches!(self.if_none_match, Some(Some(_)));
        let may_be_conditional = self.op != OpKind::Get && !has_condition;
        let is_increment = self.op == OpKind::Incr;

        let nulls = [
            (
                "if_match",
                may_be_conditional && self.if_match == Some(None),
                "pass a version, require a missing key with `if_none_match`, or omit it for no condition",
            ),
            (
                "if_none_match",
                may_be_conditional && self.op != OpKind::Delete && self.if_none_match == Some(None),
                "pass \"*\", or omit it for no condition",
            ),
            (
                "if_expires_at_ms",
                has_version && self.if_expires_at_ms == Some(None),
                "pass 0 to require no expiry, or omit it to accept any",
            ),
            ("by", is_increment && self.by == Some(None), "pass a number, or omit it to add 1"),
            (
                "min",
                is_increment && self.min == Some(None),
                "pass a number, or omit it for no bound",
            ),
            (
                "max",
                is_increment && self.max == Some(None),
                "pass a number, or omit it for no bound",
            ),
        ];
        match nulls.into_iter().find(|(_, is_rejected, _)| *is_rejected) {
            Some((name, _, advice)) => Err(format!("`{name}` is null: {advice}")),
            None => Ok(()),
        }
    }

    /// Whether the client cannot omit a field. Some generated clients write `null` for all that are unset.
    fn lists_every_field(&self) -> bool {
        let texts = [
            &self.key,
            &self.key_b64,
            &self.value,
            &self.value_b64,
            &self.content_type,
            &self.if_none_match,
        ];
        texts.iter().all(|field| field.is_some())
            && [self.by, self.min, self.max].iter().all(Option::is_some)
            && self.if_expires_at_ms.is_some()
    }
}

impl TryFrom<Fields> for Operation {
    type Error = String;

    fn try_from(fields: Fields) -> Result<Self, String> {
        fields.check_nulls()?;

        let base = BatchOp {
            op: fields.op,
            key: fields.key.flatten(),
            key_b64: fields.key_b64.flatten(),
            value: fields.value.flatten(),
            value_b64: fields.value_b64.flatten(),
            content_type: fields.content_type.flatten(),
            ttl: fields.ttl,
            by: fields.by.flatten(),
            if_match: fields.if_match.flatten(),
            if_none_match: fields.if_none_match.flatten(),
            if_expires_at_ms: fields.if_expires_at_ms.flatten(),
        };
        Ok(base.within(Bounds::new(fields.min.flatten(), fields.max.flatten())))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bounds_are_fields_of_the_operation_and_older_parsers_reject_them() {
        let operation = BatchOp::incr("k", -5).within(Bounds::at_least(0));
        let document = json!({"op": "incr", "key_b64": "aw", "by": -5, "min": 0});

        assert_eq!(json!(operation), document);
        assert_eq!(serde_json::from_value::<Operation>(document.clone()).unwrap(), operation);
        assert!(serde_json::from_value::<BatchOp>(document).is_err());
    }

    #[test]
    fn a_misspelled_misplaced_or_empty_bound_is_an_error() {
        let error = |document| match serde_json::from_value::<Operation>(document) {
            Ok(operation) => operation.check().unwrap_err(),
            Err(error) => error.to_string(),
        };

        assert!(error(json!({"op": "incr", "key": "k", "minimum": 0})).contains("`min`"));
        assert!(error(json!({"op": "delete", "key": "k", "max": 0})).contains("does not apply"));
        assert!(error(json!({"op": "incr", "key": "k", "min": 1, "max": 0})).contains("greater"));
    }

    #[test]
    fn a_null_is_rejected_where_it_would_drop_a_condition_or_change_an_amount() {
        for (document, name) in [
            (json!({"op": "put", "key": "k", "value": "v", "if_match": null}), "if_match"),
            (json!({"op": "delete", "key": "k", "if_match": null}), "if_match"),
            (
                json!({"op": "append", "key": "k", "value": "v", "if_none_match": null}),
                "if_none_match",
            ),
            (
                json!({"op": "check", "key": "k", "if_match": 7, "if_expires_at_ms": null}),
                "if_expires_at_ms",
            ),
            (json!({"op": "incr", "key": "k", "by": null}), "by"),
            (json!({"op": "incr", "key": "k", "by": -5, "min": null}), "min"),
            (json!({"op": "incr", "key": "k", "max": null}), "max"),
        ] {
            let error = serde_json::from_value::<Operation>(document).unwrap_err().to_string();
            assert!(error.starts_with(&format!("`{name}` is null")), "{error}");
        }

        for document in [
            json!({"op": "get", "key": "k", "key_b64": null, "by": null, "if_match": null}),
            json!({"op": "put", "key": "k", "value": "v", "ttl": null, "by": null}),
            json!({"op": "put", "key": "k", "value": "v", "if_match": null, "if_none_match": "*"}),
            json!({"op": "put", "key": "k", "value": "v", "if_match": 7, "if_none_match": null}),
            json!({
                "op": "incr", "key": "k", "key_b64": null, "value": null, "value_b64": null,
                "content_type": null, "ttl": null, "by": null, "min": null, "max": null,
                "if_match": null, "if_none_match": null, "if_expires_at_ms": null,
            }),
        ] {
            serde_json::from_value::<Operation>(document).unwrap().check().unwrap();
        }
    }
}
