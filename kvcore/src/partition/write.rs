//! Writes that do more than store or remove a value: they expire, count, append, or take effect once however often
//! they are sent. Since feature level 3.

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::command::{Condition, Room};
use crate::codec;
use crate::ids::Version;

/// One write to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The key.
    #[serde(deserialize_with = "codec::shared")]
    pub key: Bytes,
    /// What to do.
    pub action: Action,
    /// When to do it.
    pub condition: Condition,
    /// How a repetition is recognised; none if every one counts.
    pub once: Option<Once>,
}

/// What a write does to its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Store a value.
    Put {
        /// The value.
        #[serde(deserialize_with = "codec::shared")]
        value: Bytes,
        /// Media type to store with the value.
        #[serde(deserialize_with = "short_content_type")]
        content_type: Option<String>,
        /// How long it is kept.
        lifetime: Lifetime,
    },
    /// Remove the key; removing an absent one succeeds.
    Delete,
    /// Add to the number that is stored as decimal text. An absent key counts as 0.
    Increment {
        /// What to add.
        by: i64,
        /// How long the number is kept if this creates it.
        lifetime: Lifetime,
    },
    /// Add to the end of the value. An absent key counts as empty.
    Append {
        /// What to add.
        #[serde(deserialize_with = "codec::shared")]
        value: Bytes,
        /// Media type to store if this creates the key.
        #[serde(deserialize_with = "short_content_type")]
        content_type: Option<String>,
        /// The longest value that may result.
        value_bytes_max: u32,
    },
    /// Change how long the value is kept, and nothing else.
    Touch {
        /// How long from now on.
        lifetime: Lifetime,
    },
    /// Read the value as the writes before in the same batch leave it.
    Read,
    /// Nothing: only the condition counts. Since feature level 11.
    Check,
    /// Remove the key if it is present. Otherwise nothing changes, and the result is [`WriteResult::Checked`], which
    /// does not fail a batch. Since feature level 14.
    DeleteIfPresent,
}

impl Action {
    /// Whether it may change its key.
    #[must_use]
    pub fn changes_key(&self) -> bool {
        !matches!(self, Self::Read | Self::Check)
    }
}

/// How long a value is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// Until it is overwritten or deleted.
    #[default]
    Unlimited,
    /// As long as the value before it would have been.
    Kept,
    /// So many milliseconds.
    Millis(u64),
    /// Until this time, in unix milliseconds. Since feature level 5.
    Until(u64),
}

/// What makes a write recognisable when it is sent again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Once {
    /// The client's name for the write.
    #[serde(deserialize_with = "short_name")]
    pub name: String,
    /// Its place in a batch; [`Once::WHOLE_BATCH`] for one that takes effect as a whole.
    pub place: u32,
    /// When a node first took it, in unix milliseconds.
    pub taken_ms: u64,
    /// For how long it is remembered.
    pub window_ms: u64,
}

/// What a [`Write`] did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteResult {
    /// The value is stored under this version.
    Put(Version),
    /// The key is absent now; the version is that of the deletion.
    Deleted(Version),
    /// The number is stored.
    Counted {
        /// Its version.
        version: Version,
        /// The number.
        number: i64,
    },
    /// The value with this version is kept for another time.
    Touched(Version),
    /// The record as it is stored; none if the key is absent.
    Read(Option<Bytes>),
    /// The value was not read: those before it in the batch have taken all the room for answers.
    Unread,
    /// The condition was false; the key's version at that place of the log is given.
    ConditionFailed(Option<Version>),
    /// There is nothing to touch.
    Absent,
    /// The value with this version is no number.
    NotANumber(Version),
    /// The number would leave the range of 64 bits.
    Overflow(Version),
    /// The value would become too long.
    TooLong {
        /// How long it would be.
        bytes: u64,
        /// How long it may be.
        bytes_max: u32,
    },
    /// Nothing has changed: the condition of an [`Action::Check`] holds, or [`Action::DeleteIfPresent`] found no key.
    /// Since feature level 11.
    Checked,
}

impl WriteResult {
    /// Whether the write took effect.
    #[must_use]
    pub fn is_success(&self) -> bool {
        match self {
            Self::Put(_)
            | Self::Deleted(_)
            | Self::Counted { .. }
            | Self::Touched(_)
            | Self::Read(_)
            | Self::Unread
            | Self::Checked => true,
            Self::ConditionFailed(_)
            | Self::Absent
            | Self::NotANumber(_)
            | Self::Overflow(_)
            | Self::TooLong { .. } => false,
        }
    }
}

/// What became of one write, or of several that take effect together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Settled {
    /// One write.
    One(WriteResult),
    /// All of a batch took effect.
    All(Vec<WriteResult>),
    /// Nothing of a batch took effect.
    None {
        /// The place in the batch of the write that could not.
        place: u32,
        /// Why.
        result: WriteResult,
    },
}

/// Why a write that should take effect once was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnceRefusal {
    /// Another write had the same name.
    OtherWrite,
    /// Its window is over: nobody remembers whether it took effect before.
    TooLate,
    /// The partition remembers as many writes as it may.
    Full,
}

impl Once {
    /// The place that the first operation has in a batch that takes effect as a whole, since feature level 4.
    pub const WHOLE_BATCH: u32 = u32::MAX;
    /// Longest name, in bytes.
    pub const NAME_BYTES_MAX: usize = 64;
    /// The longest time for which a write is remembered, in milliseconds: a day.
    pub const WINDOW_MS_MAX: u64 = 24 * 3600 * 1000;

    /// Ends a name that also matches its other spelling, since feature level 12. Clients cannot send it.
    const ANY_SPELLING: char = ' ';

    /// The same write, which also counts as a repetition if it was remembered with quotes around its name instead of
    /// none, or the reverse. It is still remembered as it was spelled, where nodes below feature level 12 look.
    #[must_use]
    pub fn in_any_spelling(mut self) -> Self {
        self.name.push(Self::ANY_SPELLING);
        self
    }

    /// The name as its client spelled it.
    #[must_use]
    pub fn spelled(&self) -> &str {
        self.name.strip_suffix(Self::ANY_SPELLING).unwrap_or(&self.name)
    }

    /// The write with the other spelling of its name, if that matches too.
    #[must_use]
    pub fn respelled(&self) -> Option<Self> {
        let name = self.name.strip_suffix(Self::ANY_SPELLING)?;
        let unquoted = name.strip_prefix('"').and_then(|name| name.strip_suffix('"'));
        Some(Self { name: unquoted.map_or_else(|| format!("\"{name}\""), str::to_owned), ..*self })
    }

    /// Whether it keeps to the limits.
    #[must_use]
    pub fn is_legal(&self) -> bool {
        let is_visible = |byte: u8| byte.is_ascii_graphic();
        (1..=Self::NAME_BYTES_MAX).contains(&self.spelled().len())
            && self.spelled().bytes().all(is_visible)
            && (1..=Self::WINDOW_MS_MAX).contains(&self.window_ms)
    }
}

impl Write {
    /// Lets the write lead to no longer value than this.
    pub fn limit_value(&mut self, bytes_max: usize) {
        if let Action::Append { value_bytes_max, .. } = &mut self.action {
            let limit = u32::try_from(bytes_max).unwrap_or(u32::MAX);
            *value_bytes_max = limit.min(*value_bytes_max);
        }
    }

    /// Whether it says at which time a value expires.
    #[must_use]
    pub fn ends_at_a_time(&self) -> bool {
        match self.action {
            Action::Put { lifetime, .. }
            | Action::Increment { lifetime, .. }
            | Action::Touch { lifetime } => matches!(lifetime, Lifetime::Until(_)),
            Action::Delete
            | Action::DeleteIfPresent
            | Action::Append { .. }
            | Action::Read
            | Action::Check => false,
        }
    }

    /// Whether it uses the action or the condition with which transactions validate their reads.
    #[must_use]
    pub fn validates(&self) -> bool {
        self.action == Action::Check || matches!(self.condition, Condition::Unchanged(_))
    }

    /// What room the write needs.
    #[must_use]
    pub fn room(&self) -> Room {
        match self.action {
            Action::Put { .. } | Action::Increment { .. } | Action::Append { .. } => {
                Room::ForValues
            }
            Action::Delete
            | Action::DeleteIfPresent
            | Action::Touch { .. }
            | Action::Read
            | Action::Check => Room::ToMakeRoom,
        }
    }

    /// Bytes that the write takes in an entry, roughly.
    #[must_use]
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 48;
        let action = match &self.action {
            Action::Put { value, content_type, lifetime: _ }
            | Action::Append { value, content_type, value_bytes_max: _ } => {
                value.len() + content_type.as_ref().map_or(0, String::len)
            }
            Action::Delete
            | Action::DeleteIfPresent
            | Action::Increment { .. }
            | Action::Touch { .. }
            | Action::Read
            | Action::Check => 0,
        };
        OVERHEAD + self.key.len() + action + self.once.as_ref().map_or(0, |once| once.name.len())
    }
}

/// Reads a content type that fits into a record. Clients' are shorter, but entries come from other nodes, too.
pub(super) fn short_content_type<'de, D: Deserializer<'de>>(
    text: D,
) -> Result<Option<String>, D::Error> {
    let text = Option::<String>::deserialize(text)?;
    match text.as_ref().is_none_or(|text| u16::try_from(text.len()).is_ok()) {
        true => Ok(text),
        false => Err(D::Error::custom("the content type is too long to be stored")),
    }
}

/// Reads a name that fits into the row by which the write is remembered.
fn short_name<'de, D: Deserializer<'de>>(name: D) -> Result<String, D::Error> {
    let name = String::deserialize(name)?;
    match u8::try_from(name.len()) {
        Ok(_) => Ok(name),
        Err(_) => Err(D::Error::custom("the name of a write is too long to be stored")),
    }
}
