//! Turns the queued commands of a `MULTI` into transactions when `EXEC` arrives.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::partition::Condition;
use placement::{key_tag, share_tag};

use crate::call::{Call, Combine};
use crate::reply::Reply;
use crate::strings;
use crate::table::is_valid_key;
use crate::transaction::{Scope, Step, Transaction};

/// The policy for commands and transactions whose keys have different tags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CrossTag {
    /// They are atomic.
    #[default]
    Atomic,
    /// Those that must be atomic fail with `CROSSSLOT`.
    Reject,
    /// `MSET`, and `MULTI` without `WATCH`, run one atomic part for each tag, concurrently.
    Split,
}

impl CrossTag {
    /// Returns the error for keys that cannot be split by tag.
    #[must_use]
    pub fn cross_slot_error() -> Reply {
        Reply::Error(strings::CROSS_SLOT.to_owned())
    }

    /// Returns a value that the keys of one atomic part share.
    pub(crate) fn group_of(self, key: &Bytes) -> Bytes {
        if self == Self::Atomic { Bytes::new() } else { tag_of(key) }
    }

    /// Checks that the setting allows a split, for keys that cannot change atomically.
    ///
    /// # Errors
    /// `CROSSSLOT`, with advice.
    pub fn require_split(self) -> Result<(), Reply> {
        if self == Self::Split {
            return Ok(());
        }

        let error = strings::CROSS_SLOT;
        let advice = "start the node with --redis-cross-tag split or atomic";
        Err(Reply::Error(format!("{error}: give the keys the same {{tag}}, or {advice}")))
    }
}

/// Returns a key's tag, or the whole key if it has no tag. Keys with equal results share a
/// partition.
#[must_use]
pub fn tag_of(key: &Bytes) -> Bytes {
    key_tag(key).map_or_else(|| key.clone(), |tag| key.slice_ref(tag))
}

/// A command between `MULTI` and `EXEC`.
#[derive(Debug)]
pub struct Queued {
    pub step: Step,
    /// The parsed request, or its error. As in Redis, an invalid argument fails only its own
    /// command.
    pub call: Result<Call, Reply>,
}

/// The source of the reply to a queued command.
#[derive(Debug, PartialEq, Eq)]
pub enum Slot {
    /// The reply is already known.
    Ready(Reply),
    /// The connection executes the command after the transaction, because it uses no keys.
    Local(Call),
    /// The reply to one step, given as the index of the part and the index of the step within the
    /// part.
    Step(usize, usize),
    /// The combined replies to several steps. Without a [`Combine`], the result is the first error
    /// or `OK`.
    Steps(Vec<(usize, usize)>, Option<Combine>),
}

/// The commands of a `MULTI`, as transactions.
#[derive(Debug, Default)]
pub struct Plan {
    /// One transaction for each tag, or a single transaction with [`Scope::AnyKeys`].
    pub parts: Vec<Transaction>,
    pub scope: Scope,
    /// One slot for each queued command.
    pub slots: Vec<Slot>,
    tags: BTreeMap<Bytes, usize>,
}

impl Plan {
    /// Splits queued commands by tag, unless they are atomic across tags. The steps of each part
    /// keep their order.
    ///
    /// # Errors
    /// `CROSSSLOT`, if there are several tags and the transaction cannot be split.
    pub fn new(
        queued: Vec<Queued>,
        watched: Vec<(Bytes, Condition)>,
        cross_tag: CrossTag,
    ) -> Result<Self, Reply> {
        let mut plan = Self::default();
        if cross_tag == CrossTag::Atomic && !has_one_tag(&queued, &watched) {
            plan.scope = Scope::AnyKeys;
        }

        let mut is_indivisible = !watched.is_empty();
        for (key, condition) in watched {
            let part = plan.part_of(&key);
            plan.parts[part].watched.push((key, condition));
        }

        // A script without declared keys can use any key, so it must run in order with all other
        // commands.
        let any_key = queued
            .iter()
            .find_map(|it| Some(it.call.as_ref().ok()?.key_uses().first()?.key.clone()));
        for Queued { step, call } in queued {
            let slot = match call {
                Err(reply) | Ok(Call::Immediate(reply)) => Slot::Ready(reply),
                Ok(Call::Eval(eval)) if eval.keys.is_empty() => {
                    is_indivisible = true;
                    let (part, index) = plan.add(any_key.as_ref(), step);
                    Slot::Step(part, index)
                }
                Ok(call) => plan.assign(step, call)?,
            };
            plan.slots.push(slot);
        }

        match plan.parts.len() {
            0 | 1 => Ok(plan),
            _ if is_indivisible => Err(CrossTag::cross_slot_error()),
            _ => cross_tag.require_split().map(|()| plan),
        }
    }

    fn assign(&mut self, step: Step, call: Call) -> Result<Slot, Reply> {
        let Some(first) = call.key_uses().first().map(|used| used.key.clone()) else {
            return Ok(Slot::Local(call));
        };
        let (words_per_key, combine) = match &call {
            call if self.scope == Scope::AnyKeys || call.has_one_tag() => {
                let (part, index) = self.add(Some(&first), step);
                return Ok(Slot::Step(part, index));
            }
            Call::Keys(_, combine) => (1, Some(*combine)),
            Call::MultiSet(multi_set) if !multi_set.only_new => (2, None),
            _ => return Err(CrossTag::cross_slot_error()),
        };
        let Step { database, words } = step;
        let pieces = words[1..].chunks(words_per_key).map(|piece| {
            let words = [&words[..1], piece].concat();
            // An invalid key has no partition, and any leader can report it as missing.
            let key = Some(database.stored(&piece[0])).filter(|key| is_valid_key(key));
            self.add(Some(key.as_ref().unwrap_or(&first)), Step { database, words })
        });
        Ok(Slot::Steps(pieces.collect(), combine))
    }

    fn add(&mut self, key: Option<&Bytes>, step: Step) -> (usize, usize) {
        if key.is_none() && self.parts.is_empty() {
            self.parts.push(Transaction::default());
        }
        let part = key.map_or(0, |key| self.part_of(key));
        self.parts[part].steps.push(step);
        (part, self.parts[part].steps.len() - 1)
    }

    fn part_of(&mut self, key: &Bytes) -> usize {
        let tag = if self.scope == Scope::AnyKeys { Bytes::new() } else { tag_of(key) };
        *self.tags.entry(tag).or_insert_with(|| {
            self.parts.push(Transaction { anchor: Some(key.clone()), ..Transaction::default() });
            self.parts.len() - 1
        })
    }
}

fn has_one_tag(queued: &[Queued], watched: &[(Bytes, Condition)]) -> bool {
    let uses = queued.iter().filter_map(|it| it.call.as_ref().ok()).flat_map(Call::key_uses);
    let mut keys = uses.map(|used| used.key).chain(watched.iter().map(|(key, _)| key));
    keys.next().is_none_or(|first| keys.all(|key| share_tag(first, key)))
}

impl Slot {
    /// Takes the slot's reply from the replies of the parts.
    ///
    /// # Errors
    /// Returns the call if the connection must execute it.
    pub fn resolve(self, replies: &mut [Vec<Reply>]) -> Result<Reply, Call> {
        let mut take = |(part, index): (usize, usize)| {
            let reply = replies.get_mut(part).and_then(|replies| replies.get_mut(index));
            reply.map_or_else(
                || Reply::error("the reply is missing"),
                |it| std::mem::replace(it, Reply::Null),
            )
        };
        Ok(match self {
            Self::Ready(reply) => reply,
            Self::Local(call) => return Err(call),
            Self::Step(part, index) => take((part, index)),
            Self::Steps(steps, None) => {
                steps.into_iter().map(take).find(Reply::is_error).unwrap_or(Reply::OK)
            }
            Self::Steps(steps, Some(combine)) => {
                let items = steps.into_iter().map(take).flat_map(|reply| match reply {
                    Reply::Array(items) => items,
                    reply => vec![reply],
                });
                combine.replies(items.collect())
            }
        })
    }
}

#[cfg(test)]
mod tests;
