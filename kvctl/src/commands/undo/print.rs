//! The output of `kvctl undo`.

use backup::undo::{Applied, Preview, Tally};
use serde::Serialize;

use super::Args;
use crate::commands::backup::UsedTime;
use crate::output::{count, entry, unwrapped_entry};

#[derive(Debug, Default, Serialize)]
pub struct Document {
    pub backup: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<UsedTime>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<UsedTime>,
    /// The `--until` that includes the undecided keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<UsedTime>,
    #[serde(flatten)]
    pub preview: Preview,
    /// Number of planned writes.
    pub changes: u64,
    /// The plan file, if it is kept.
    pub plan: Option<String>,
    pub applied: Option<Applied>,
}

pub fn preview(Document { preview, at, until, .. }: &Document, args: &Args) -> String {
    let choose = |flag: bool, with, without| {
        if flag || until.is_some() || args.target.is_none() { with } else { without }
    };

    let (time, rewritten) = match (at, until) {
        (Some(at), Some(until)) => (
            entry("period", &format!("{} to {}", at.time, until.time))
                + &entry(
                    "reverts",
                    "the keys that changed in this period and not since, whoever changed them",
                ),
            lines(
                "conflicts",
                &preview.rewritten,
                "written again since; left alone, and listed in the plan",
            ),
        ),
        _ => (
            at.as_ref().map(|point| entry("time", &point.time)).unwrap_or_default(),
            lines(
                "rewritten",
                &preview.rewritten,
                "written or expired after the undo, and left alone",
            ),
        ),
    };

    [
        time,
        lines("missing", &preview.missing, "to recreate"),
        lines(
            "changed",
            &preview.changed,
            choose(args.overwrite, "to revert", "left alone without --overwrite"),
        ),
        lines(
            "new",
            &preview.new,
            choose(args.delete_new, "to delete", "left alone without --delete-new"),
        ),
        lines("expired", &preview.expired, "left alone without --ttl"),
        lines(
            "outlived",
            &preview.outlived,
            "to delete, because the earlier value has expired; --ttl revives it",
        ),
        rewritten,
        lines(
            "undecided",
            &preview.undecided,
            "changed around the end of the period; left alone, and listed in the plan",
        ),
        if args.apply.is_some() {
            String::new()
        } else {
            entry("unchanged", &count(preview.unchanged, "key"))
        },
    ]
    .concat()
}

pub fn why_nothing_to_do(preview: &Preview, args: &Args) -> &'static str {
    if args.apply.is_some() {
        "The plan has already been applied, or is empty. Each change is made only once."
    } else if preview.undecided.count > 0 {
        "No key can be reverted with this --until."
    } else if args.revert.is_some()
        || preview.changed.count
            + preview.new.count
            + preview.expired.count
            + preview.rewritten.count
            > 0
    {
        "There is nothing to do."
    } else if args.point.at.is_some() {
        "There is nothing to do. Check the prefix or key, and the times above."
    } else if preview.unchanged == 0 {
        "No key matches. Check the prefix or key, and that the backup is older than the accident."
    } else {
        "There is nothing to do. If this backup is newer than the accident, name an older one."
    }
}

pub fn result(document: &Document) -> String {
    let mut text = String::new();
    if let Some(Applied { written, unneeded, conflicts }) = &document.applied {
        text += &entry("written", &count(*written, "key"));
        text.extend((*unneeded > 0).then(|| {
            entry("skipped", &format!("{}, already repaired or expired", count(*unneeded, "key")))
        }));
        text += &lines("conflicts", conflicts, "written after the preview, and left alone");
    }
    text.extend(document.plan.as_deref().map(|it| unwrapped_entry("plan", it)));
    text
}

fn lines(label: &str, tally: &Tally, action: &str) -> String {
    if tally.count == 0 {
        return String::new();
    }
    let more = (tally.count > tally.examples.len() as u64).then_some("...");
    let examples = tally
        .examples
        .iter()
        .map(String::as_str)
        .chain(more)
        .map(|it| unwrapped_entry("", &format!("  {it}")));
    entry(label, &format!("{}, {action}", count(tally.count, "key")))
        + &examples.collect::<String>()
}
