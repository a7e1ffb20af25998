//! Renders the page for synthetic clusters into a directory, for previewing in a browser:
//! `scripts/cargo run --release -p webui --example gallery -- /tmp/gallery`.

use std::path::PathBuf;
use std::sync::Arc;

use placement::{
    Change, NodeId, NodeName, NodeSpec, NodeState, PartitionBits, PlanRules, ReplicationFactor,
    Ring, RingPlan, RingSnapshot, SnapshotParts, TokenPolicy, Topology, Weight, Zone, allocate,
    key_hash,
};
use webui::{
    Alarm, Cluster, Condition, Data, Health, HotKey, HotKeys, Load, Located, Move, Node, Outcome,
    Partition, Plan, Preview, RequestStats, Selection, Stage, Staged, Step, Traffic, Wait,
};

fn main() -> std::io::Result<()> {
    let dir = PathBuf::from(std::env::args().nth(1).unwrap_or_else(|| "gallery".to_owned()));
    std::fs::create_dir_all(&dir)?;
    for asset in [webui::STYLE, webui::SCRIPT] {
        std::fs::write(dir.join(asset.name), asset.text)?;
    }
    for (name, cluster, selection) in pages() {
        let page = webui::Page::of(&cluster, &selection).document();
        println!("{name}: {} KiB", page.len() / 1024);
        std::fs::write(dir.join(format!("{name}.html")), page)?;
    }
    let hint = "`kvctl init --endpoints http://127.0.0.1:7400`";
    let page = webui::Page::message("There is no cluster yet", hint).document();
    std::fs::write(dir.join("uninitialised.html"), page)
}

fn pages() -> Vec<(&'static str, Cluster, Selection)> {
    let no_selection = Selection::default;
    let key = "user7/cart".to_owned();
    let hash = key_hash(key.as_bytes());
    let located = Located { key, hash, partition: (hash >> 56) as u32 };
    let selected = Selection { node: Some("n4".to_owned()), key: Some(located) };
    vec![
        ("idle", idle(3, 8), no_selection()),
        ("six", idle(6, 8), selected),
        ("one", one(), no_selection()),
        ("staged", staged(), no_selection()),
        ("joining", joining(6, 8, false), no_selection()),
        ("joined", joining(6, 8, true), no_selection()),
        ("dead", dead(idle(6, 8), &["n4"]), no_selection()),
        ("stopped", stopped(), no_selection()),
        ("large", joining(120, 12, false), no_selection()),
        ("large-dead", dead(idle(120, 12), &["n17"]), no_selection()),
    ]
}

fn spec(number: u32) -> NodeSpec {
    // Node IDs are random in a real cluster, and unrelated to zones.
    let id = u128::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    let zone = format!("z{}", (number - 1) % 3 + 1);
    NodeSpec {
        id: NodeId::from_u128(id),
        name: NodeName::parse(&format!("n{number}")).expect("it is a name"),
        zone: Zone::parse(&zone).expect("it is a name"),
        weight: Weight::new(1).expect("one is a weight"),
        state: NodeState::Active,
    }
}

fn snapshot(nodes: u32, bits: u8) -> RingSnapshot {
    let topology = Topology::new((1..=nodes).map(spec).collect()).expect("names are distinct");
    let partition_bits = PartitionBits::new(bits).expect("it is in range");
    let replication_factor = ReplicationFactor::new(3).expect("it is in range");
    let policy = TokenPolicy::Balanced;
    let tokens = allocate(&topology, partition_bits, replication_factor, 0, None, policy);
    let tokens = tokens.expect("there are few nodes");
    let parts =
        SnapshotParts { partition_bits, replication_factor, topology, tokens, activated_at_ms: 0 };
    RingSnapshot::publish(parts, None).expect("it is the first")
}

fn partitions(ring: &Ring, nodes: &[Node]) -> Vec<Partition> {
    let index = |id: NodeId| {
        let spec = ring.snapshot().topology().get(id).expect("it owns something");
        nodes.iter().position(|node| node.name == spec.name.as_str()).expect("it is there")
    };
    let partition = |partition| {
        let owners: Vec<usize> = ring.owner_ids(partition).map(index).collect();
        Partition { leader: owners.first().copied(), owners }
    };
    ring.partition_bits().partitions().map(partition).collect()
}

fn idle(count: u32, bits: u8) -> Cluster {
    let ring = Ring::new(Arc::new(snapshot(count, bits)));
    cluster(&ring, count)
}

/// Builds a cluster of `count` nodes, some of which may not be in the ring.
fn cluster(ring: &Ring, count: u32) -> Cluster {
    let node = |number| {
        let spec = spec(number);
        Node {
            name: spec.name.to_string(),
            zone: spec.zone.to_string(),
            state: "active".to_owned(),
            data_bytes: Some(1_200_000_000 + u64::from(number) * 10_000_000),
            disk: Some((180 << 30, 256 << 30)),
            client_address: format!("10.0.0.{number}:7400"),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Node::default()
        }
    };
    let mut nodes: Vec<Node> = (1..=count).map(node).collect();
    nodes.sort_by(|one, other| (&one.zone, &one.name).cmp(&(&other.zone, &other.name)));
    let partitions = partitions(ring, &nodes);
    let mut cluster = Cluster {
        seen_by: "n1".to_owned(),
        seen_at: "12:03:21 UTC".to_owned(),
        id: "3f0a9c1e-5f0c-4b52-9a53-2b6a6a8f3d10".to_owned(),
        epoch: 4,
        available: format!("all {} partitions", partitions.len()),
        at_risk: "nothing; all partitions stay available if any one node or zone fails".to_owned(),
        nodes,
        partitions,
        data: Data { keys: 48_200_000, bytes: 61 << 30, partitions_missing: 0 },
        traffic: traffic(),
        hot_keys: hot_keys(),
        ..Cluster::default()
    };
    count_replicas(&mut cluster);
    cluster
}

fn count_replicas(cluster: &mut Cluster) {
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        let has = |it: &&Partition| it.owners.contains(&index);
        node.replicas = cluster.partitions.iter().filter(has).count() as u32;
        let leads = |it: &&Partition| it.leader == Some(index);
        node.leaders = cluster.partitions.iter().filter(leads).count() as u32;
        if node.replicas == 0 {
            node.state = "spare".to_owned();
        }
    }
}

fn one() -> Cluster {
    let mut cluster = idle(1, 8);
    cluster.condition = Condition::Degraded;
    cluster.at_risk = "up to 256 partitions would be unavailable if n1 fails".to_owned();
    cluster.next_step =
        Some("start more nodes, then `kvctl join`: the replication factor is 3".to_owned());
    cluster.hot_keys = HotKeys::default();
    cluster.traffic.steps = vec![None; 90];
    cluster
}

/// Marks the nodes as down and moves their leaderships to other owners.
fn dead(mut cluster: Cluster, names: &[&str]) -> Cluster {
    let is_dead = |name: &str| names.contains(&name);
    for node in cluster.nodes.iter_mut().filter(|node| is_dead(&node.name)) {
        node.health = Health::Down;
        node.leaders = 0;
    }
    for partition in &mut cluster.partitions {
        let is_up = |node: &&usize| !is_dead(&cluster.nodes[**node].name);
        let live: Vec<usize> = partition.owners.iter().filter(is_up).copied().collect();
        partition.leader = live.first().copied().filter(|_| live.len() > 1);
    }
    let name = names[0];
    count_replicas(&mut cluster);
    cluster.condition = Condition::Degraded;
    cluster.available.push_str(&format!("; {name} (z1) is down"));
    cluster.at_risk =
        "up to 66 partitions would be unavailable if n2, n3, n5 or n6 fails; 128 if zone z2 or z3"
            .to_owned();
    cluster.next_step = Some(format!(
        "restart {name}; if its disk is lost, start it with a new, empty data directory, then \
         `kvctl replace {name} --now`"
    ));
    cluster
}

fn stopped() -> Cluster {
    let mut cluster = dead(idle(6, 8), &["n4", "n5"]);
    cluster.condition = Condition::Unavailable;
    let stopped = cluster.partitions.iter().filter(|it| it.leader.is_none()).count();
    cluster.available =
        format!("{stopped} of 256 partitions have no leader: n4 (z1) and n5 (z2) are down");
    cluster.at_risk =
        format!("the data of {stopped} partitions: another failure may destroy the last replica");
    cluster.next_step =
        Some("restart n4 and n5; if their disks are lost, `kvctl recover`".to_owned());
    cluster.alarms = vec![Alarm {
        code: "certificate-expiring".to_owned(),
        detail: "the certificate of n2 ends in 20 days: `kvctl credentials renew`".to_owned(),
    }];
    cluster
}

fn join(count: u32, bits: u8) -> (RingSnapshot, RingPlan) {
    let base = snapshot(count, bits);
    let change = Change::Join(spec(count + 1));
    let rules = PlanRules { policy: TokenPolicy::Balanced, vnodes_per_node: 0 };
    let plan = placement::plan(&base, &[change], &rules).expect("a node can join");
    (base, plan)
}

fn loads(plan: &RingPlan) -> Vec<Load> {
    let load = |node: &placement::NodeMovement| Load {
        node: plan
            .target
            .snapshot()
            .topology()
            .get(node.node)
            .map(|spec| spec.name.to_string())
            .unwrap_or_default(),
        before: node.copies_before,
        after: node.copies_after,
    };
    plan.nodes.iter().map(load).collect()
}

fn staged() -> Cluster {
    let (base, plan) = join(6, 8);
    let mut cluster = cluster(&Ring::new(Arc::new(base)), 7);
    cluster.next_step =
        Some("changes are staged: `kvctl plan show`, then `kvctl plan apply`".to_owned());
    let protection = "3 replicas in 3 zones, tolerates the loss of any one zone";
    cluster.staged = Some(Staged {
        changes: vec!["join n7 in zone z1".to_owned()],
        outcome: Outcome::Plan(Preview {
            loads: loads(&plan),
            replicas: plan.diff.copies_moved,
            replicas_min: plan.diff.copies_moved_min,
            bytes: 812 << 20,
            duration_ms: Some(95_000),
            protection_before: protection.to_owned(),
            protection_after: protection.to_owned(),
            notes: vec!["max-to-mean per unit of weight: bytes 1.31 -> 1.02".to_owned()],
            warnings: vec![
                "zone z1 has more nodes than the others: they hold less each".to_owned(),
            ],
        }),
    });
    cluster
}

fn joining(count: u32, bits: u8, is_published: bool) -> Cluster {
    let (base, plan) = join(count, bits);
    let new = spec(count + 1);
    let ring =
        if is_published { Arc::clone(&plan.target) } else { Arc::new(Ring::new(Arc::new(base))) };
    let mut cluster = cluster(&ring, count + 1);
    let names = |id: Option<&NodeId>| {
        let spec = plan.target.snapshot().topology().get(*id?)?;
        Some(spec.name.to_string())
    };
    let all = plan.diff.partitions.len();
    let moves = plan.diff.partitions.iter().enumerate().map(|(index, diff)| {
        // Shuffled, since moves do not run in partition order in a real cluster.
        let order = index * 7 % all;
        let stage = match order * 100 / all {
            _ if is_published => Stage::Moved,
            0..48 => Stage::Verified,
            48..52 => Stage::CatchingUp,
            52..60 => Stage::Copying,
            _ => Stage::Waiting,
        };
        let total = 12_700_000;
        let done = match stage {
            Stage::Waiting => 0,
            Stage::Copying => total / 100 * (order as u64 * 13 % 100),
            _ => total,
        };
        Move {
            is_blocked: false,
            partition: diff.partition.get(),
            from: names(diff.lost.first()),
            to: names(diff.gained.first()),
            stage,
            stage_name: if stage == Stage::CatchingUp { "catching up" } else { "" }.to_owned(),
            copied: (done, if done == 0 { 0 } else { total }),
            bytes_per_second: if stage == Stage::Copying { 8 << 20 } else { 0 },
            left_ms: (stage == Stage::Copying).then_some(1500),
            trouble: None,
        }
    });
    let moves: Vec<Move> = moves.collect();
    let waiting = moves.iter().filter(|it| it.stage == Stage::Waiting).count() as u32;
    let copied = moves.iter().map(|it| it.copied.0).sum();
    let wait = |moves, reason: &str| Wait { moves, reason: reason.to_owned(), ..Wait::default() };
    cluster.plan = Some(Plan {
        id: 3,
        changes: vec![format!("join {} in zone {}", new.name, new.zone)],
        is_published,
        loads: loads(&plan),
        copied: (copied, 12_700_000 * moves.len() as u64),
        bytes_per_second: 64 << 20,
        left_ms: (!is_published).then_some(94_000),
        waits_for: match is_published {
            false => {
                wait(0, "data is being transferred and verified; then the new ring is published")
            }
            true => Wait {
                command: Some("kvctl migrate rollback".to_owned()),
                ..wait(
                    0,
                    "the new ring is in use; old replicas are kept until the grace period ends",
                )
            },
        },
        waits: if waiting > 0 {
            vec![
                Wait {
                    stage: Some(Stage::Waiting),
                    ..wait(waiting, "waiting for other moves to finish copying")
                },
                Wait {
                    stage: Some(Stage::Verified),
                    ..wait(40, "verified; waiting for 42 other moves of the plan")
                },
            ]
        } else {
            Vec::new()
        },
        moves,
    });
    let joined = cluster.nodes.iter_mut().find(|node| node.name == new.name.as_str());
    if let Some(node) = joined.filter(|_| !is_published) {
        node.state = "copying".to_owned();
    }
    cluster.next_step = Some(match is_published {
        false => "plan 3 is in progress: `kvctl migrate watch`".to_owned(),
        true => "none; old replicas are kept until 2026-12-21T16:30:00Z \
                 (`kvctl migrate end-grace` deletes them, \
                 `kvctl migrate rollback` undoes plan 1)"
            .to_owned(),
    });
    cluster
}

fn traffic() -> Traffic {
    let step = |number: usize| {
        let wave = |speed: f64, depth: f64| 1.0 + depth * (number as f64 * speed).sin();
        let served = |per_second, p99| RequestStats {
            per_second,
            median_ms: Some(p99 / 6.0),
            p99_ms: Some(p99),
        };
        Step {
            reads: served(12_400.0 * wave(0.13, 0.2) * wave(1.7, 0.04), 1.2 * wave(0.9, 0.3)),
            writes: served(3100.0 * wave(0.11, 0.3) * wave(2.1, 0.05), 4.3 * wave(0.7, 0.25)),
            failed_per_second: 0.0,
        }
    };
    let steps = (0..90).map(|number| (number > 12).then(|| step(number))).collect();
    Traffic { step_seconds: 10, steps, unresponsive: Vec::new() }
}

fn hot_keys() -> HotKeys {
    let keys = |keys: &[(&[u8], f64)]| {
        let key = |(key, per_second): &(&[u8], f64)| HotKey {
            key: Some(key.to_vec()),
            per_second: *per_second,
        };
        keys.iter().map(key).collect()
    };
    HotKeys {
        reads: keys(&[
            (b"config/front-page", 2210.0),
            (b"{user7}/cart", 310.4),
            (b"session/8f2b0a1e-0c53-4e0d-9f57-92d1b1a5c111/with/a/very/long/name/indeed", 41.0),
            (b"\xff\x00<script>alert(1)</script>", 3.2),
        ]),
        writes: keys(&[(b"counter/visits", 512.0), (b"{user7}/cart", 12.0)]),
    }
}
