//! The operations of batches and transactions, with the fields that [`BatchOp`] cannot take without
//! breaking programs.

use serde::{Deserialize, Serialize};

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
#[serde(from = "Fields")]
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
    key: Option<String>,
    key_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    content_type: Option<String>,
    ttl: Option<TtlField>,
    #[serde(default, deserialize_with = "not_text")]
    by: Option<i64>,
    if_match: Option<VersionField>,
    if_none_match: Option<String>,
    #[serde(default, deserialize_with = "not_text")]
    if_expires_at_ms: Option<u64>,
    #[serde(default, deserialize_with = "not_text")]
    min: Option<i64>,
    #[serde(default, deserialize_with = "not_text")]
    max: Option<i64>,
}

impl From<Fields> for Operation {
    fn from(fields: Fields) -> Self {
        let base = BatchOp {
            op: fields.op,
            key: fields.key,
            key_b64: fields.key_b64,
            value: fields.value,
            value_b64: fields.value_b64,
            content_type: fields.content_type,
            ttl: fields.ttl,
            by: fields.by,
            if_match: fields.if_match,
            if_none_match: fields.if_none_match,
            if_expires_at_ms: fields.if_expires_at_ms,
        };
        base.within(Bounds::new(fields.min, fields.max))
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
}
