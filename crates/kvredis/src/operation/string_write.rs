//! Writes that depend on a key's whole string. They run in a transaction, so the string cannot change
//! between the read and the write.

use bytes::Bytes;
use kvcore::partition::{Action, Condition, Lifetime, Record, Write};

use super::{Context, Expiry, Operation};
use crate::number::Float;
use crate::reply::Reply;
use crate::strings;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StringWrite {
    /// Stores a value and returns the previous value.
    GetAndSet { value: Bytes, expiry: Expiry, condition: Condition },
    /// `GETDEL`.
    GetAndDelete,
    /// `GETEX`.
    GetAndExpire(Expiry),
    /// `SET IFEQ`: stores a value if the key has the expected value. With `returns_value`, the reply is
    /// the previous value.
    PutIfEqual { value: Bytes, expiry: Expiry, expected: Bytes, returns_value: bool },
    /// `DELIFEQ`: deletes the key if it has this value.
    DeleteIfEqual(Bytes),
    /// `INCRBYFLOAT`.
    IncrementFloat(Float),
}

impl Operation {
    /// Returns the writes and the reply, given the key's string. The reply is the same if the writes'
    /// condition fails.
    pub(crate) fn write_string(
        &self,
        write: &StringWrite,
        record: Option<&Record>,
        context: &Context,
    ) -> Result<(Vec<Write>, Reply), Reply> {
        let previous = record.map_or(Reply::Null, |record| Reply::Bulk(record.value.clone()));
        let has_value = |expected: &Bytes| record.is_some_and(|record| record.value == *expected);

        Ok(match write {
            StringWrite::GetAndSet { value, expiry, condition } => {
                (vec![self.put(value, *expiry, *condition, context)], previous)
            }
            StringWrite::GetAndDelete => (vec![self.delete()], previous),
            StringWrite::GetAndExpire(expiry) => {
                (self.expire(*expiry, Condition::Present, context), previous)
            }
            StringWrite::PutIfEqual { expected, returns_value, .. } if !has_value(expected) => {
                (Vec::new(), if *returns_value { previous } else { Reply::Null })
            }
            StringWrite::PutIfEqual { value, expiry, returns_value, .. } => {
                let put = self.put(value, *expiry, Condition::Present, context);
                (vec![put], if *returns_value { previous } else { Reply::OK })
            }
            StringWrite::DeleteIfEqual(expected) if has_value(expected) => {
                (vec![self.delete()], Reply::flag(true))
            }
            StringWrite::DeleteIfEqual(_) => (Vec::new(), Reply::flag(false)),
            StringWrite::IncrementFloat(by) => {
                let invalid = || Reply::error(strings::NOT_A_FLOAT);
                let number = record.map(|record| Float::parse(&record.value).ok_or_else(invalid));
                let sum = by.added_to(number.transpose()?.as_ref())?;

                let content_type = record.and_then(|record| record.content_type.clone());
                let put =
                    Action::Put { value: sum.clone(), content_type, lifetime: Lifetime::Kept };
                (vec![self.write(put, Condition::Always)], Reply::Bulk(sum))
            }
        })
    }
}
