//! Executes commands that access part of a value on the value's [draft](super::drafts), so that
//! their cost does not depend on the size of the value.

use bytes::Bytes;
use kvcore::partition::{Action, Write};

use super::Stop;
use super::drafts::{Draft, Value};
use super::workspace::Workspace;
use crate::hash::Hash;
use crate::operation::{Lookup, Operation, OperationKind, range, wrong_type};
use crate::reply::Reply;
use crate::strings;

/// Executes an operation on a draft. Returns `None` if the operation must run on the key's record,
/// which then has everything that the operation needs. The caller must already have rejected string
/// writes to a hash.
pub(super) fn edit(
    workspace: &mut Workspace<'_>,
    Operation { key, kind }: &Operation,
) -> Result<Option<Reply>, Stop> {
    let value_bytes_max = workspace.context().value_bytes_max;
    let is_first_read =
        matches!(kind, OperationKind::ReadHash(_)) && workspace.drafts.is_first_read(key);
    let string = match workspace.drafts.get(key) {
        Some(Value::String(string)) => Some(string),
        Some(Value::Hash(_)) | None => None,
    };

    Ok(match kind {
        OperationKind::ReadHash(_) | OperationKind::WriteHash(_) if string.is_some() => {
            Some(wrong_type())
        }
        // A single read is cheaper without a draft.
        OperationKind::ReadHash(_) if is_first_read => None,
        OperationKind::ReadHash(read) => {
            Some(on_hash(workspace, key, |it| Ok((it.read(read), false)))?)
        }
        OperationKind::WriteHash(write) => {
            Some(on_hash(workspace, key, |hash| hash.write(write, value_bytes_max))?)
        }
        OperationKind::Lookup(Lookup::Length) => string.map(|string| Reply::count(string.len())),
        OperationKind::Lookup(Lookup::Range(first, last)) => {
            string.map(|string| Reply::Bulk(range(string, *first, *last)))
        }
        OperationKind::Overwrite { offset: Some(_), part } if part.is_empty() => {
            Some(Reply::count(match string {
                Some(string) => string.len(),
                None => workspace.read(key)?.map_or(0, |record| record.value.len()),
            }))
        }
        OperationKind::Overwrite { offset, part } => {
            Some(on_string(workspace, key, *offset, part)?)
        }
        OperationKind::Lookup(Lookup::Exists | Lookup::Type | Lookup::Expiry { .. })
        | OperationKind::Put { .. }
        | OperationKind::Delete
        | OperationKind::Expire(_, _) => None,
        // These operations need the whole string. On a hash they fail without reading its value.
        OperationKind::Lookup(_) | OperationKind::Increment(_) | OperationKind::WriteString(_) => {
            if string.is_some() {
                workspace.close(key);
            }
            None
        }
    })
}

/// Runs a command on a key's hash. The command returns its reply, and whether it has changed the
/// hash.
fn on_hash(
    workspace: &mut Workspace<'_>,
    key: &Bytes,
    command: impl FnOnce(&mut Hash) -> Result<(Reply, bool), Reply>,
) -> Result<Reply, Stop> {
    let (mut hash, was_changed) = match workspace.drafts.take(key) {
        Some(Draft { value: Value::Hash(hash), is_changed }) => (hash, is_changed),
        Some(Draft { value: Value::String(_), .. }) => unreachable!("the type was checked"),
        None => match Hash::of(workspace.read(key)?.as_ref()) {
            Ok(hash) => (hash, false),
            Err(error) => return Ok(error),
        },
    };
    let (reply, has_changed) = command(&mut hash).unwrap_or_else(|error| (error, false));
    if has_changed {
        workspace.note_change(key);
    }

    if !hash.is_empty() {
        let is_changed = was_changed || has_changed;
        workspace.open(key, Draft { value: Value::Hash(hash), is_changed })?;
    } else if has_changed {
        workspace.write(vec![Write::unconditional(key.clone(), Action::Delete)])?;
    }
    Ok(reply)
}

/// Writes `part` into a key's string at `offset`, or appends it if there is no offset.
fn on_string(
    workspace: &mut Workspace<'_>,
    key: &Bytes,
    offset: Option<usize>,
    part: &[u8],
) -> Result<Reply, Stop> {
    let record = workspace.read(key)?;
    let exists = record.is_some();
    let (mut string, was_changed) = match workspace.drafts.take(key) {
        Some(Draft { value: Value::String(string), is_changed }) => (string, is_changed),
        Some(Draft { value: Value::Hash(_), .. }) => unreachable!("the type was checked"),
        None => (record.map_or_else(Vec::new, |record| record.value.to_vec()), false),
    };
    let offset = offset.unwrap_or(string.len());
    let written = overwrite(&mut string, offset, part, workspace.context().value_bytes_max);
    let length = string.len();
    let is_changed = was_changed || written.is_ok();
    if written.is_ok() {
        workspace.note_change(key);
    }

    if exists || is_changed {
        workspace.open(key, Draft { value: Value::String(string), is_changed })?;
    }
    Ok(written.map_or_else(|error| error, |()| Reply::count(length)))
}

/// Writes `part` at `offset`, padding the value with zeros if necessary. An error leaves the value
/// unchanged.
fn overwrite(value: &mut Vec<u8>, offset: usize, part: &[u8], max: usize) -> Result<(), Reply> {
    let end = offset.saturating_add(part.len());
    let length = end.max(value.len());
    if length > max {
        return Err(Reply::error(strings::TOO_LONG));
    }
    value.resize(length, 0);
    value[offset..end].copy_from_slice(part);
    Ok(())
}
