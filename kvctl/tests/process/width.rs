//! Tables fit the terminal width, even with long node and zone names.

use kvapi::{Directory, DirectoryNode, Health, NodeInfo, NodeStage, NodeStatus, RingDocument};
use placement::simulate::RingRules;
use placement::{
    Epoch, NodeId, NodeSpec, NodeState, PartitionBits, ReplicationFactor, TokenPolicy, Topology,
    Weight,
};
use serde_json::{Value, json};

use crate::fake::Fake;
use crate::plans::{MIGRATIONS, PLAN, a_move, a_plan, draft};
use crate::support::{status, stdout};
use crate::terminal::{COLUMNS, Terminal};

fn name(number: u32) -> String {
    format!("storage-eu-west-1{}-0{}", ["a", "b", "c"][number as usize % 3], 17 + number)
}

fn zone(number: u32) -> String {
    format!("eu-west-1{}", ["a", "b", "c"][number as usize % 3])
}

/// Returns a loopback address of realistic length, on which nothing listens.
fn address(number: u32, port: u16) -> String {
    format!("127.10.30.{}:{port}", 40 + number)
}

/// Returns the status of six nodes with realistically long names.
fn named_status() -> Value {
    let node = |number: u32| {
        let (id, name, zone) = (
            NodeId::from_u128(number.into()),
            name(number).parse().unwrap(),
            zone(number).parse().unwrap(),
        );
        let (client_address, peer_address) = (address(number, 7379), address(number, 7380));
        let info = NodeInfo {
            cluster_id: Some("c1".to_owned()),
            id,
            name,
            zone,
            weight: 1,
            client_address,
            peer_address,
            stage: NodeStage::Member,
            epoch: Epoch::new(7),
            view_revision: 1,
            view_age_ms: 0,
            partitions: 2048,
            leaders: 683,
            replicas_not_ready: 0,
            replicas: None,
            log_bytes: 0,
            data_bytes: 0,
            disk_available: 1 << 40,
            disk_total: 2 << 40,
            disk_ok: true,
            version: "1".to_owned(),
            unix_ms: 0,
            alarms: Vec::new(),
        };
        NodeStatus {
            id,
            name: info.name.clone(),
            zone: info.zone.clone(),
            weight: 1,
            client_address: info.client_address.clone(),
            peer_address: info.peer_address.clone(),
            health: Health::Up,
            stage: NodeStage::Member,
            state: NodeState::Active,
            primaries: 683,
            replicas: 2048,
            info: (number != 5).then_some(info),
        }
    };
    let mut status = status(true);
    status["feature_level"] = json!(19);
    status["nodes"] = (0..6).map(|number| json!(node(number))).collect();
    status["group0"]["voters"] = (0..3).map(name).collect();
    status["availability"]["nodes_behind"] = json!({ name(1): 1024, name(2): 1024 });
    status["availability"]["partitions_under_replicated"] = json!(1024);
    status["alarms"] = json!([{ "code": "node-down", "detail": format!("{} is down", name(5)) }]);
    status
}

fn ring() -> RingDocument {
    let node = |number: u32| NodeSpec {
        id: NodeId::from_u128(number.into()),
        name: name(number).parse().unwrap(),
        zone: zone(number).parse().unwrap(),
        weight: Weight::new(1).unwrap(),
        state: NodeState::Active,
    };
    let rules = RingRules {
        partition_bits: PartitionBits::new(4).unwrap(),
        replication_factor: ReplicationFactor::DEFAULT,
        policy: TokenPolicy::Balanced,
        vnodes_per_node: 1,
    };
    let ring = rules.ring(Topology::new((0..6).map(node).collect()).unwrap(), None).unwrap();
    let listed = |node: &NodeSpec| {
        let number = ring.nodes().iter().position(|it| it.id == node.id).unwrap() as u32;
        DirectoryNode {
            id: node.id,
            name: node.name.clone(),
            zone: node.zone.clone(),
            client_address: address(number, 7379),
            weight: 1,
            peer_address: address(number, 7380),
            health: Health::Up,
        }
    };
    let nodes = ring.nodes().iter().map(listed).collect();
    RingDocument {
        snapshot: (**ring.snapshot()).clone(),
        directory: Directory { revision: 1, nodes },
    }
}

/// Sets the responses for a plan in progress and a staged draft.
fn set_plan_responses(fake: &Fake) {
    let moves: Vec<Value> = (0..3)
        .map(|number| {
            let mut moved = a_move(1000 + number, "catching_up", Some("catching_up"));
            moved["lose"] = json!(name(number));
            moved["gain"] = json!(name(number + 3));
            moved
        })
        .collect();
    let mut plan = a_plan("published", &moves);
    plan["paused"] = json!(true);
    plan["changes"] = (3..6).map(|it| format!("join {} in zone {}", name(it), zone(it))).collect();
    fake.respond(MIGRATIONS, &json!({ "plans": [plan] }));
    let mut draft = draft();
    for node in draft["preview"]["nodes"].as_array_mut().unwrap() {
        node["node"] = json!(name(4));
        node["zone"] = json!(zone(4));
        node["copies_before"] = json!(2048);
        node["copies_after"] = json!(1024);
        node["bytes_before"] = json!(983_u64 << 30);
        node["bytes_after"] = json!(512_u64 << 20);
    }
    draft["preview"]["flows"][0]["source"] = json!(name(1));
    draft["preview"]["flows"][0]["target"] = json!(name(4));
    fake.respond(PLAN, &draft);
}

fn set_other_responses(fake: &Fake) {
    let entry = json!({
        "epoch": 7, "checksum": "86a3b13742036fddec07b7a3ffdd800f", "activated_at": 1_700_000_000_000_u64,
        "plan": 3, "kind": "changes", "kept": true,
        "changes": [format!("drain {}", name(1)), format!("drain {}", name(2))],
    });
    fake.respond("GET_v1_admin_ring", &json!({ "entries": [entry] }));
    let key = format!("{{customers/{}}}/cart\n", "7".repeat(100));
    let hot = json!([{ "key": key, "partition": 4095, "per_second": 123_456.7, "at_most": 2e5 }]);
    let found = json!({ "reads": hot, "writes": hot, "bytes": hot, "silent": [] });
    fake.respond("GET_v1_admin_hot-keys", &found);
    let limit = json!({ "prefix": key, "reads": 1_000_000, "writes": null });
    fake.respond("GET_v1_admin_rate-limits", &json!({ "limits": [limit] }));
    fake.respond("GET_v1_admin_quotas", &json!(kvapi::quotas::Quotas::default()));
    let prefixes = ["customers/", "carts/", "sessions/", "orders/archive/"];
    let scopes = json!({ "read": prefixes, "write": prefixes, "metrics": true });
    let token = json!({ "name": "checkout-service", "id": "0123456789abcdef", "scopes": scopes });
    fake.respond("GET_v1_admin_tokens", &json!({ "tokens": [token] }));
    let alike = json!([[name(1), name(2)], [name(3)]]);
    let range = "key hashes 1140000000000000 to 1143ffffffffffff";
    let differences = json!([{ "partition": 4095, "range": range, "alike": alike }]);
    let scrub = json!({
        "every_ms": 604_800_000, "ordered_at": null, "partitions": 4096, "compared": 4096,
        "incomplete": 0, "oldest_at": null, "differences": differences,
    });
    fake.respond("GET_v1_admin_scrub", &scrub);
}

#[test]
fn no_table_is_wider_than_the_terminal_and_o_wide_shows_all_of_it() {
    let fake = Fake::new();
    fake.report_status(&named_status());
    fake.respond("GET_v1_ring", &json!(ring()));
    set_plan_responses(&fake);
    set_other_responses(&fake);
    // Each command, with text that must remain visible.
    let commands: [(&[&str], &str); 15] = [
        (&["status"], "storage-eu-west-1b-018  eu-west-1b  up"),
        (&["node", "ls"], "127.10.30.41:7379"),
        (&["plan", "show"], "eu-west-1b  2048 -> 1024  6 -> 2"),
        (&["migrate", "ls"], "published (paused)"),
        (
            &["migrate", "show"],
            "1000       storage-eu-west-1a-017  storage-eu-west-1a-020  catching up",
        ),
        (&["ring", "show", "--owners"], "storage-eu-west-1c-022"),
        (&["ring", "history"], "drain storage-eu-west-1b-018, drain storag..."),
        (&["ring", "verify"], "unknown"),
        (&["ring", "diff", "--nodes", "9", "--moves"], "GAINED BY"),
        (&["check"], "storage-eu-west-1c-022 (eu-west-1c) is down"),
        (&["hot"], "4095"),
        (&["limit", "ls"], "1000000"),
        (&["token", "ls"], "\"orders/archive/\", metrics"),
        (&["scrub", "--status"], "storage-eu-west-1b-018 = storage-eu-west-1c-019"),
        (
            &["simulate", "balance", "--nodes", "9", "--keys", "1000", "--vnodes-max", "4"],
            "balanced",
        ),
    ];
    for (arguments, shown) in commands {
        let screen = Terminal::shows(&mut fake.command(arguments));
        assert!(!screen.has_wrapped && screen.has(shown), "{arguments:?}: {:#?}", screen.lines);
        let is_cut = screen.has("not shown: ") || screen.has("...");
        let wide = stdout(&fake.run(&[arguments, &["-o", "wide"]].concat()));
        assert!(!wide.contains("not shown: ") && !wide.contains("..."), "{wide}");
        let longest = wide.lines().map(|line| line.chars().count()).max().unwrap();
        assert!(!is_cut || longest > COLUMNS, "{arguments:?} is cut for no reason: {wide}");
    }
}

#[test]
fn colors_only_repeat_the_text_and_honor_no_color() {
    let fake = Fake::new();
    fake.report_status(&named_status());
    let bytes = |command: &mut std::process::Command| {
        let mut terminal = Terminal::start(command);
        terminal.wait();
        terminal.bytes()
    };
    let coloured = bytes(&mut fake.command(&["node", "ls"]));
    assert!(coloured.contains("\x1b[") && coloured.contains("down"), "{coloured}");
    let plain = bytes(fake.command(&["node", "ls"]).env("NO_COLOR", "1"));
    assert!(!plain.contains('\x1b') && plain.contains("down"), "{plain}");
}
