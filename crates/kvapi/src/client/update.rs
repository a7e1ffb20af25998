//! The read-modify-write loop.
//!
//! Only a failed condition starts another attempt. Each write has an idempotency key, so a failed
//! condition proves that none of the write's retries was applied, or ever will be.

use bytes::Bytes;

use super::conflicts::ConflictRetries;
use super::{Client, ClientError, GetOptions, PutOptions, Value};
use crate::headers::Precondition;
use crate::ttl::Ttl;

/// The change that the function passed to [`Client::update`] makes to the key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update {
    /// Writes this value. An existing key keeps its expiry and content type, and a new key does not
    /// expire.
    Put(Bytes),
    /// Writes this value with a content type and a time to live.
    PutWith {
        /// The new value.
        value: Bytes,
        /// The new content type; `None` keeps the current content type.
        content_type: Option<String>,
        /// The new time to live. [`Ttl::Keep`] keeps the expiry, and [`Ttl::Unlimited`] clears it.
        ttl: Ttl,
    },
    /// Deletes the key, if it exists.
    Delete,
    /// Writes nothing.
    Keep,
}

/// The state of the key after [`Client::update`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Updated {
    /// The value; `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The version; `None` if the key does not exist.
    pub version: Option<u64>,
}

impl Client {
    /// Changes a key atomically: reads it, passes its value to `function`, and applies the result
    /// only if the key is unchanged. `function` gets `None` if the key does not exist.
    ///
    /// After a conflict, the client backs off and starts again, so `function` may run several times
    /// and should have no side effects. At most one result is applied. No attempt starts after the
    /// deadline. The read and the write of the last attempt each get at least one [attempt
    /// timeout](super::ClientOptions::read_attempt_timeout), so that contention does not end in an
    /// unknown outcome.
    ///
    /// # Errors
    /// - [`ProblemCode::PreconditionFailed`] if conflicts lasted until the deadline. Nothing was
    ///   applied.
    /// - [`ClientError::Unknown`] if the last result may have been applied. Another `update` could
    ///   apply it twice.
    /// - [`ClientError::Argument`] on a handle with an idempotency key or with versions, because
    ///   each attempt is a different write with its own condition.
    ///
    /// [`ProblemCode::PreconditionFailed`]: crate::ProblemCode::PreconditionFailed
    pub async fn update(
        &self,
        key: &[u8],
        mut function: impl FnMut(Option<&Value>) -> Update,
    ) -> Result<Updated, ClientError> {
        self.try_update(key, |value| Ok(function(value))).await
    }

    /// Like [`Client::update`], with a function that can fail. Its error ends the update, and
    /// nothing is written.
    pub async fn try_update<E: From<ClientError>>(
        &self,
        key: &[u8],
        mut function: impl FnMut(Option<&Value>) -> Result<Update, E>,
    ) -> Result<Updated, E> {
        let mut retries = ConflictRetries::start(self, "update")?;
        let deadline = retries.deadline();
        loop {
            let current = self.until(deadline).get(key, GetOptions::default()).await?.into_value();
            let update = function(current.as_ref())?;
            match self.until(deadline).apply(key, current, update).await {
                Ok(updated) => return Ok(updated),
                Err(error) => retries.back_off(error).await?,
            }
        }
    }

    /// Applies an update on the condition that the key is still `current`.
    async fn apply(
        &self,
        key: &[u8],
        current: Option<Value>,
        update: Update,
    ) -> Result<Updated, ClientError> {
        let version = current.as_ref().map(|value| value.version);
        let precondition = version.map_or(Precondition::Absent, Precondition::Version);
        let (value, content_type, ttl) = match update {
            Update::Put(value) => (value, None, Ttl::Keep),
            Update::PutWith { value, content_type, ttl } => (value, content_type, ttl),
            Update::Keep => return Ok(Updated { value: current.map(|it| it.bytes), version }),
            Update::Delete => {
                if current.is_some() {
                    self.delete(key, precondition).await?;
                }
                return Ok(Updated { value: None, version: None });
            }
        };
        let content_type = content_type.or(current.map(|value| value.content_type));
        let options = PutOptions { precondition, content_type, ttl: Some(ttl), once: true };
        let version = self.put(key, value.clone(), &options).await?.version;
        Ok(Updated { value: Some(value), version })
    }
}
