//! A release's undo plans can still be applied and reverted.

use anyhow::Context;
use integration_tests::plans::kvctl_ok;
use serde::Deserialize;

use super::{Fixture, Key, Release, Versions, check_keys};
use crate::clock::Clock;

/// The plans change only keys with this prefix.
const PREFIX: &[u8] = b"undo/";

/// The keys that the plans must leave under [`PREFIX`].
#[derive(Deserialize)]
pub(super) struct Outcomes {
    after_apply: Vec<Key>,
    after_revert: Vec<Key>,
}

/// Applies the plan that the release saved, and reverts the plan that it applied. A plan names its
/// cluster and the versions of its keys, so it works only on the release's data directories.
pub(in crate::pinned) async fn check_plans(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?.at_kill();
    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;

    let saved = fixture.path("saved.jsonl");
    kvctl_ok(&cluster, &["undo", "--apply", &saved, "--yes"]).await?;

    let applied = fixture.path("applied.jsonl");
    let reverse = fixture.path("reverse.jsonl");
    kvctl_ok(&cluster, &["undo", "--revert", &applied, "--plan", &reverse, "--yes"]).await?;

    let outcomes = fixture.expected.undo.context("the fixture has no undo plans")?;
    let mut keys = fixture.expected.keys;
    keys.retain(|key| !key.bytes().is_ok_and(|bytes| bytes.starts_with(PREFIX)));
    keys.extend(outcomes.after_apply);
    keys.extend(outcomes.after_revert);

    check_keys(&cluster, &keys, fixture.expected.killed_at_ms, Versions::Any).await?;
    cluster.finish()
}
