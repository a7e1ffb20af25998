use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Output;

use kvapi::{Directory, DirectoryNode, Health, PartitionStats, PartitionStatsList, RingDocument};
use placement::simulate::{FleetSpec, RingRules};
use placement::{PartitionBits, ReplicationFactor, Ring, TokenPolicy};
use serde_json::Value;

use crate::support::{kvctl, stderr, stdout};

/// Small enough that every command takes well under a second.
const SMALL: &[&str] = &["--nodes", "9", "--partitions", "256", "--keys", "30000"];

fn simulate(arguments: &[&str]) -> Output {
    kvctl().arg("simulate").args(arguments).output().unwrap()
}

fn json(arguments: &[&str]) -> Value {
    let output = simulate(&[arguments, &["-o", "json"]].concat());
    assert!(output.status.success(), "{arguments:?}: {}", stderr(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_else(|| panic!("{value} is no number"))
}

#[test]
fn balance_is_measured_against_theory_and_the_knee_is_named() {
    let study = json(&[&["balance", "--vnodes-max", "64", "--rings", "3"], SMALL].concat());
    let rows = study["sheets"]["vnodes"].as_array().unwrap();
    assert_eq!(rows.len(), 7 + 1, "1, 2, 4, ... 64 and the balanced policy");
    for row in &rows[..7] {
        let (found, expected) = (number(&row["cv"]), number(&row["cv_expected"]));
        // 27 shares, at most as skewed as with one token each: see the kurtosis in `placement`.
        assert!((found / expected - 1.0).abs() < 3.0 * (8.0_f64 / (4.0 * 27.0)).sqrt(), "{row}");
    }
    assert!(number(&rows[7]["primaries_max_mean"]) < 1.1, "{}", rows[7]);
    assert_eq!(study["sheets"]["nodes"].as_array().unwrap().len(), 9);
    assert!(study["notes"][0].as_str().unwrap().starts_with("primaries: "));
}

#[test]
fn the_same_seed_gives_the_same_numbers_on_any_number_of_threads() {
    let of_threads = |threads| {
        let zipf =
            ["--distribution", "zipf", "--value-size", "lognormal:300:1", "--threads", threads];
        json(&[&["change", "--fail", "n2"], SMALL, &zipf].concat())
    };
    let one = of_threads("1");
    assert_eq!(one, of_threads("3"));
    let other_seed = json(&[&["change", "--fail", "n2", "--seed", "9"], SMALL].concat());
    assert_ne!(one["sheets"], other_seed["sheets"]);
}

#[test]
fn every_change_moves_what_it_must_and_no_key_outside_the_difference() {
    let changes: &[&[&str]] = &[
        &["--join"],
        &["--join", "z2", "--weight", "2"],
        &["--drain", "n1"],
        &["--fail", "n1"],
        &["--lose-zone", "z3"],
        &["--reweight", "n1=2"],
    ];
    for policy in ["balanced", "random"] {
        for change in changes {
            let study = json(
                &[&["change", "--policy", policy, "--proof-keys", "2000"], *change, SMALL].concat(),
            );
            let proof = &study["sheets"]["proof"][0];
            assert!(number(&proof["moved"]) > 0.0, "{change:?}: {proof}");
            assert_eq!(proof["moved_outside"], 0, "{change:?}");
            assert_eq!(proof["stayed_inside"], 0, "{change:?}");
            let movement = &study["sheets"]["movement"][0];
            assert!(number(&movement["of_least"]) >= 1.0, "{movement}");
        }
    }
}

#[test]
fn strategies_report_their_limitations() {
    let study = json(&[&["strategies", "--data-size", "24TiB"], SMALL].concat());
    let movement = study["sheets"]["movement"].as_array().unwrap();
    let of = |strategy: &str, change: &str| {
        let found = movement.iter().find(|r| r["strategy"] == strategy && r["change"] == change);
        found.unwrap().clone()
    };
    // Three standard deviations of 30,000 keys are 0.0052 at a tenth.
    assert!((number(&of("modulo", "+1")["moved"]) - 0.9).abs() < 0.0052);
    assert!(number(&of("ring balanced", "+1")["moved"]) < 0.11);
    assert!(of("jump", "-1")["moved"].is_null());
    let notes = study["notes"].to_string();
    for reason in ["jump hashing can remove only", "modulo hashing does not", "plain rendezvous"] {
        assert!(notes.contains(reason), "{notes}");
    }
}

#[test]
fn vnodes_do_not_help_a_hot_key_and_caches_keep_their_keys_on_the_ring() {
    let study = json(&[&["hot-key", "--vnodes", "10,100"], SMALL].concat());
    let rows = study["sheets"]["hot_key"].as_array().unwrap();
    assert!(rows.iter().any(|row| number(&row["hot_key"]) > 0.0), "{rows:?}");
    for row in rows {
        let (hot, busiest) = (number(&row["hot_key"]), number(&row["busiest_node"]));
        assert!(busiest >= hot, "{row}");
        assert!(hot == 0.0 || number(&row["with_follower_reads"]) < busiest, "{row}");
    }
    assert!(study["notes"].to_string().contains("vnodes do not help"));

    let small = ["cache", "--keys", "5000", "--capacity", "300", "--requests", "120000"];
    let study = json(&small);
    let summary = study["sheets"]["summary"].as_array().unwrap();
    let drop = |row: &Value| number(&row["hits_before"]) - number(&row["right_after"]);
    assert_eq!(
        (&summary[0]["scheme"], &summary[1]["scheme"]),
        (&"modulo".into(), &"ring balanced".into())
    );
    assert!(drop(&summary[0]) > 3.0 * drop(&summary[1]).max(0.01), "{summary:?}");
}

#[test]
fn a_file_of_keys_is_replayed_and_a_bad_one_named_with_its_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys.csv");
    let lines: String = (0..10_000).map(|n| format!("key-{n},{},{}\n", n % 7, n % 3)).collect();
    std::fs::write(&path, format!("key,bytes,qps\n{lines}")).unwrap();
    let path = path.to_str().unwrap();
    let fleet = ["--nodes", "6", "--partitions", "64", "--input", path];
    let study = json(&[&["change", "--drain", "n1"], &fleet[..]].concat());
    assert_eq!(number(&study["sheets"]["proof"][0]["keys_checked"]), 10_000.0);
    let bad = dir.path().join("bad.csv");
    std::fs::write(&bad, "a,1,1\nb,x,1\n").unwrap();
    let output = simulate(&["change", "--join", "--input", bad.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("line 2: invalid bytes"), "{}", stderr(&output));
}

#[test]
fn every_format_holds_the_same_numbers() {
    let command = [&["change", "--join"], SMALL].concat();
    let table = stdout(&simulate(&command));
    assert!(table.contains("[movement]") && table.contains("keys checked individually"), "{table}");
    let csv = simulate(&[&command, &["-o", "csv"][..]].concat());
    assert!(stdout(&csv).starts_with("what,partitions,keys,bytes"), "{}", stdout(&csv));
    assert!(stderr(&csv).contains("--sheet to select one of movement, stages"), "{}", stderr(&csv));
    let rows = stdout(&simulate(&[&command, &["-o", "csv", "--sheet", "nodes"][..]].concat()));
    assert_eq!(rows.lines().count(), 1 + 10);
    let study = json(&command);
    let nodes = study["sheets"]["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 10);
    let header = rows.lines().next().unwrap();
    let column = header.split(',').position(|name| name == "primary_keys_before").unwrap();
    for (row, node) in rows.lines().skip(1).zip(nodes) {
        let keys = node["primary_keys_before"].to_string();
        assert_eq!(row.split(',').nth(column), Some(keys.as_str()), "{row}");
        assert!(table.split_whitespace().any(|cell| cell == keys), "{keys} is missing: {table}");
    }
    assert_eq!(simulate(&[&command, &["--sheet", "no"][..]].concat()).status.code(), Some(2));
    assert_eq!(kvctl().args(["status", "-o", "csv"]).output().unwrap().status.code(), Some(2));
}

#[test]
fn the_report_is_self_contained() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("report.html");
    let fleet = ["--nodes", "9", "--partitions", "256", "--keys", "5000"];
    let output =
        simulate(&[&["report", "--output-file", path.to_str().unwrap()], &fleet[..]].concat());
    assert!(output.status.success(), "{}", stderr(&output));
    let html = std::fs::read_to_string(path).unwrap();
    for part in ["<h1>", "Balance by vnode count", "zone z1 is lost", "A hot key", "</html>"] {
        assert!(html.contains(part), "{part}");
    }
    assert!(
        html.matches("<svg").count() >= 12
            && html.matches("<svg").count() == html.matches("</svg>").count()
    );
    for foreign in ["http://", "https://", "<script", "NaN", "inf%"] {
        assert!(!html.contains(foreign), "{foreign}");
    }
}

#[test]
fn invalid_arguments_are_rejected_with_exit_code_2() {
    let wrong: &[&[&str]] = &[
        &["balance", "--nodes", "0"],
        &["balance", "--zones", "0"],
        &["balance", "--nodes", "2", "--zones", "3"],
        &["balance", "--weights", "1,0"],
        &["balance", "--partitions", "1000"],
        &["balance", "--replication-factor", "0"],
        &["balance", "--replication-factor", "8"],
        &["balance", "--nodes", "5000"],
        &["balance", "--vnodes-max", "65536", "--weights", "1000"],
        &["balance", "--value-size", "big"],
        &["balance", "--value-size", "lognormal:0:1"],
        &["balance", "--value-size", "file:/nonexistent"],
        &["balance", "--distribution", "zipf", "--zipf-exponent", "-1"],
        &["balance", "--keys", "0"],
        &["balance", "--input", "/nonexistent"],
        &["balance", "--gain", "2"],
        &["balance", "--from-cluster", "--nodes", "3"],
        &["change"],
        &["change", "--join", "--drain", "n1"],
        &["change", "--drain", "nobody"],
        &["change", "--lose-zone", "z9"],
        &["change", "--fail", "n1", "--nodes", "1", "--zones", "1"],
        &["change", "--reweight", "n1=0"],
        &["change", "--join", "--weight", "0"],
        &["change", "--join", "--policy", "random", "--vnodes", "0"],
        &["strategies", "--nodes", "1"],
        &["strategies", "--remove", "121"],
        &["strategies", "--weights", "0"],
        &["hot-key", "--shares", "1.5"],
        &["cache", "--nodes", "1"],
        &["cache", "--windows", "1"],
    ];
    for arguments in wrong {
        let output = simulate(arguments);
        let stderr_text = stderr(&output);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr_text}");
        assert!(
            stderr_text.lines().count() == 1 && !stderr_text.contains("panicked"),
            "{arguments:?}: {stderr_text}"
        );
        assert!(output.stdout.is_empty());
    }
}

#[test]
fn one_node_one_zone_and_one_partition_produce_results() {
    let tiny: &[&[&str]] = &[
        &["balance", "--nodes", "1", "--zones", "1", "--vnodes-max", "2"],
        &["balance", "--nodes", "5", "--zones", "1", "--vnodes-max", "2"],
        &["balance", "--nodes", "3", "--partitions", "1", "--vnodes-max", "2"],
        &["change", "--join", "--nodes", "1", "--zones", "1"],
        &["change", "--fail", "n1", "--nodes", "2", "--zones", "1"],
        &["hot-key", "--nodes", "1", "--zones", "1", "--vnodes", "1"],
        &["strategies", "--nodes", "2", "--partitions", "1"],
    ];
    for arguments in tiny {
        let study = json(&[arguments, &["--keys", "1000"][..]].concat());
        assert!(!study["notes"].as_array().unwrap().is_empty(), "{arguments:?}");
    }
}

/// Serves fixed pages by path, one connection at a time, until the process exits. Returns the
/// address.
fn serve(pages: Vec<(&'static str, String)>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    serve_on(&listener, pages);
    listener.local_addr().unwrap().to_string()
}

fn serve_on(listener: &TcpListener, pages: Vec<(&'static str, String)>) {
    let listener = listener.try_clone().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap();
            let line = String::from_utf8_lossy(&request[..length]);
            let path = line.split(' ').nth(1).unwrap_or_default();
            let page = pages.iter().find(|(known, _)| *known == path);
            let (status, body) = page.map_or(("404 Not Found", ""), |(_, body)| ("200 OK", body));
            let length = body.len();
            let response = format!(
                "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\
                 connection: close\r\n\r\n{body}"
            );
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
}

#[test]
fn from_cluster_uses_the_live_ring_and_rates() {
    let rules = RingRules {
        partition_bits: PartitionBits::new(4).unwrap(),
        replication_factor: ReplicationFactor::DEFAULT,
        policy: TokenPolicy::Balanced,
        vnodes_per_node: 1,
    };
    let nodes = FleetSpec::equal(3, 3, 7).topology().unwrap();
    let ring: Ring = rules.ring(nodes, None).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let stats = |partition| PartitionStats {
        partition,
        keys: 100,
        bytes: 5000,
        reads_per_second: 2.5,
        writes_per_second: 1.0,
    };
    // The last partition currently has no leader.
    let partitions = ring.partition_bits().partitions().take(15).map(stats).collect();
    let list = serde_json::to_string(&PartitionStatsList { partitions }).unwrap();
    let empty = serve(vec![("/v1/admin/partitions", r#"{"partitions":[]}"#.to_owned())]);
    let address = listener.local_addr().unwrap().to_string();
    let of_node = |node: &placement::NodeSpec| DirectoryNode {
        id: node.id,
        name: node.name.clone(),
        zone: node.zone.clone(),
        client_address: if node.name.as_str() == "n1" { address.clone() } else { empty.clone() },
        weight: 1,
        peer_address: String::new(),
        health: Health::Up,
    };
    let directory = Directory { revision: 1, nodes: ring.nodes().iter().map(of_node).collect() };
    let snapshot = (**ring.snapshot()).clone();
    let document = serde_json::to_string(&RingDocument { snapshot, directory }).unwrap();
    serve_on(&listener, vec![("/v1/ring", document), ("/v1/admin/partitions", list)]);

    let study =
        json(&["change", "--join", "--from-cluster", "--endpoints", &format!("http://{address}")]);
    assert_eq!(study["settings"]["cluster"]["epoch"], 1);
    assert!(
        study["notes"][0]
            .as_str()
            .unwrap()
            .starts_with("1 partitions were not reported by any node")
    );
    assert_eq!(study["sheets"]["proof"][0]["moved_outside"], 0);
    let rows = study["sheets"]["nodes"].as_array().unwrap();
    let keys: f64 = rows.iter().map(|row| number(&row["primary_keys_before"])).sum();
    assert_eq!(keys, 1500.0);
}
