//! The event history in a release's data directories can still be read.

use anyhow::ensure;
use kvapi::events::{ClusterEvents, EVENTS_PATH};

use super::{Fixture, Release};
use crate::clock::Clock;

/// Checks that each node lists the release's events unchanged. A node skips the lines of its
/// history that it cannot parse, so a successful start does not show that.
pub(in crate::pinned) async fn check_history(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;
    ensure!(!fixture.expected.history.is_empty(), "the fixture has no events");

    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;

    for node in cluster.running() {
        let name = &cluster.node(node).name;
        let body = cluster.http_get(node, EVENTS_PATH).await?;
        let listed: ClusterEvents = serde_json::from_slice(&body)?;

        for event in &fixture.expected.history {
            ensure!(listed.events.contains(event), "{name} does not list {event:?}: {listed:#?}");
        }
    }
    cluster.finish()
}
