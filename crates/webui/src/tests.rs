//! Tests of what the page must and must not contain.

use super::*;

fn cluster() -> Cluster {
    let node = |name: &str, zone: &str| Node {
        name: name.to_owned(),
        zone: zone.to_owned(),
        state: "active".to_owned(),
        ..Node::default()
    };
    let partition = |leader| Partition { owners: vec![0, 1], leader };
    Cluster {
        seen_by: "n1".to_owned(),
        available: "all 4 partitions".to_owned(),
        next_step: Some("restart n2, then `kvctl status`".to_owned()),
        nodes: vec![node("n1", "z1"), node("n2", "z2")],
        partitions: vec![
            partition(Some(0)),
            partition(Some(1)),
            partition(Some(0)),
            partition(None),
        ],
        ..Cluster::default()
    }
}

#[test]
fn the_verdict_and_the_next_step_come_first() {
    let page = Page::of(&cluster(), &Selection::default()).document();
    let position =
        |text: &str| page.find(text).unwrap_or_else(|| panic!("{text} is not in\n{page}"));
    assert!(
        position("all 4 partitions</h1>") < position("restart n2, then <code>kvctl status</code>")
    );
    assert!(position("<code>kvctl status</code>") < position("id=\"ring\""));
}

#[test]
fn a_nodes_replica_count_and_data_size_are_on_separate_lines() {
    let mut cluster = cluster();
    let node = &mut cluster.nodes[0];
    (node.leaders, node.replicas) = (2, 4);
    (node.data_bytes, node.disk) = (Some(35 << 20), Some((1, 2)));
    let page = Page::of(&cluster, &Selection::default()).document();
    assert!(page.contains("leads 2 of 4</div><div class=\"facts\">35 MiB"), "{page}");
}

#[test]
fn untrusted_text_is_escaped() {
    const EVIL: &str = "\"><script>alert(1)</script>`<b>`";
    let text = || EVIL.to_owned();
    let mut cluster = cluster();
    let node =
        Node { name: text(), zone: text(), state: text(), version: text(), ..Node::default() };
    cluster.nodes.push(node);
    (cluster.available, cluster.at_risk, cluster.next_step) = (text(), text(), Some(text()));
    cluster.alarms = vec![Alarm { code: text(), detail: text() }];
    let hot = vec![HotKey { key: Some(EVIL.into()), per_second: 1.0 }];
    cluster.hot_keys = HotKeys { reads: hot.clone(), writes: hot };
    cluster.traffic.unresponsive = vec![text()];
    let wait = Wait { reason: text(), command: Some(text()), ..Wait::default() };
    let load = Load { node: text(), before: 1, after: 2 };
    cluster.plan = Some(Plan {
        changes: vec![text()],
        loads: vec![load.clone()],
        moves: vec![Move {
            from: Some(text()),
            to: Some(text()),
            trouble: Some(text()),
            ..Move::default()
        }],
        waits_for: wait.clone(),
        waits: vec![wait],
        ..Plan::default()
    });
    let preview = Preview { loads: vec![load], warnings: vec![text()], ..Preview::default() };
    cluster.staged = Some(Staged { changes: vec![text()], outcome: Outcome::Plan(preview) });
    let key = Located { key: text(), hash: 1, partition: 0 };
    let page = Page::of(&cluster, &Selection { node: Some(text()), key: Some(key) }).document();
    assert_eq!(page.matches("<script").count(), 1, "the page has a script other than its own");
    assert!(!page.contains("<b>"));
    assert!(!page.contains(" style="), "the content policy forbids it");
    assert!(!Page::message(EVIL, EVIL).document().contains("<b>"));
}

#[test]
fn a_partition_without_a_leader_is_highlighted() {
    let page = Page::of(&cluster(), &Selection::default()).document();
    assert!(page.contains("class=\"stopped\""));
    assert!(page.contains(">without a leader<"));
}

#[test]
fn a_zone_with_several_replicas_has_several_bands() {
    let mut cluster = cluster();
    assert_eq!(ring::bands(&cluster).len(), 2);
    cluster.nodes[1].zone = "z1".to_owned();
    let names: Vec<_> = ring::bands(&cluster).into_iter().map(|band| band.name).collect();
    assert_eq!(names, ["z1", "z1"]);
}

#[test]
fn with_many_zones_each_replica_rank_has_a_band() {
    let mut cluster = cluster();
    let node = |number| Node { zone: format!("rack-{number}"), ..Node::default() };
    cluster.nodes = (0..20).map(node).collect();
    let partition =
        |number| Partition { owners: vec![number, (number + 1) % 20], leader: Some(number) };
    cluster.partitions = (0..20).map(partition).collect();
    let names: Vec<_> = ring::bands(&cluster).into_iter().map(|band| band.name).collect();
    assert_eq!(names, ["replica 1", "replica 2"]);
}

#[test]
fn the_polled_content_is_the_page_without_its_assets() {
    let page = Page::of(&cluster(), &Selection::default());
    let (page, content) = (page.document(), page.content());
    assert!(page.contains("src=\"script.js?v=") && page.contains("href=\"style.css?v="));
    assert!(!content.contains("<script") && !content.contains("<link"));
    assert!(page.contains(&content[content.find("<div id=\"page\"").unwrap()..]));
}

#[test]
fn the_page_stays_small_however_large_the_cluster_is() {
    let mut cluster = cluster();
    let partition = |number: usize| Partition { owners: vec![0, 1], leader: Some(number % 2) };
    cluster.partitions = (0..1 << 16).map(partition).collect();
    let page = Page::of(&cluster, &Selection::default()).document();
    assert!(page.len() < 100_000, "the page has {} bytes", page.len());
}
