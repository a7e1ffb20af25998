//! Pipelined commands on single keys that are executed together.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use kvredis::multi::tag_of;
use kvredis::transaction::Step;
use kvredis::{Operation, Reply};

use super::errors::{no_room, reply_dropped};
use super::keys::Keys;
use super::transactions::Transactions;
use super::unexecuted::Cause;
use crate::frontend::limits::LARGE_ANSWER_BYTES;
use crate::frontend::quotas::{Quotas, Share};

/// How the pipelined commands of a connection run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pipeline {
    /// One after another. Consecutive writes to one key share an entry of the log.
    #[default]
    Ordered,
    /// Concurrently if their tags differ, so another client may see a later command's effect first.
    Parallel,
}

/// A command on one key, and its request.
pub type Piped = (Operation, Step);

impl Pipeline {
    /// Whether a command can be executed together with the `first` one of a run.
    pub(super) fn joins(self, first: &Operation, next: &Operation) -> bool {
        self == Self::Parallel || share_entry(first, next)
    }
}

fn share_entry(one: &Operation, other: &Operation) -> bool {
    one.is_one_write() && other.is_one_write() && one.key == other.key
}

/// Executes the commands of each tag in order, and the tags concurrently. Returns the replies in the order of the
/// commands, with the memory that the large ones take.
pub async fn run(
    client: Transactions<'_>,
    commands: Vec<Piped>,
    quotas: &Quotas,
) -> Vec<(Reply, Option<Share>)> {
    let mut by_tag = BTreeMap::<Bytes, Vec<(usize, Piped)>>::new();
    for (index, command) in commands.into_iter().enumerate() {
        by_tag.entry(tag_of(&command.0.key)).or_default().push((index, command));
    }
    let tags = join_all(by_tag.into_values().map(|commands| in_order(client, commands, quotas)));
    let mut replies: Vec<_> = tags.await.into_iter().flatten().collect();
    replies.sort_unstable_by_key(|(index, _)| *index);
    replies.into_iter().map(|(_, reply)| reply).collect()
}

async fn in_order(
    client: Transactions<'_>,
    commands: Vec<(usize, Piped)>,
    quotas: &Quotas,
) -> Vec<(usize, (Reply, Option<Share>))> {
    let mut replies = Vec::with_capacity(commands.len());
    let mut commands = commands.into_iter().peekable();
    while let Some((index, (first, step))) = commands.next() {
        if client.server.is_out_of_time() {
            replies.push((index, (Cause::Shutdown.reply(), None)));
            continue;
        }
        if !first.is_one_write() {
            let writes = first.writes();
            let reply = client.on_key(first, step, quotas).await.unwrap_or_else(|error| error);
            replies.push((index, counted(reply, writes, quotas, None)));
            continue;
        }
        let (mut indexes, mut run) = (vec![index], vec![first]);
        while let Some((index, (next, _))) =
            commands.next_if(|(_, (it, _))| share_entry(&run[0], it))
        {
            indexes.push(index);
            run.push(next);
        }
        let written = Keys::new(&client.server.frontend, client.caller).in_a_row(run).await;
        replies.extend(indexes.into_iter().zip(written.into_iter().map(|reply| (reply, None))));
    }
    replies
}

/// Counts the memory of a large reply, of which some may be `reserved` already. Without memory, the reply is an error.
pub fn counted(
    reply: Reply,
    has_written: bool,
    quotas: &Quotas,
    reserved: Option<Share>,
) -> (Reply, Option<Share>) {
    let bytes = reply.value_bytes();
    if bytes <= LARGE_ANSWER_BYTES {
        return (reply, None);
    }
    let mut share = reserved.unwrap_or_else(|| quotas.answers.empty_share());
    match share.overdraw_to(bytes) {
        true => (reply, Some(share)),
        false if has_written => (reply_dropped(), None),
        false => (no_room(), None),
    }
}
