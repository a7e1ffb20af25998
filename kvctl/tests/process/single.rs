use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::process::{Child, Command, Stdio};

use crate::fake::Fake;
use crate::support::{DevUp, kvctl, signal, status as status_of, stderr, stdout, wait_for};

#[test]
fn keys_are_written_read_and_deleted_with_their_exit_codes() {
    let up = DevUp::start_real();
    up.wait_ready();
    let endpoint = format!("http://127.0.0.1:{}", up.port);
    let run = |arguments: &[&OsStr]| {
        kvctl().env("KVCTL_ENDPOINTS", &endpoint).args(arguments).output().unwrap()
    };
    let text = |arguments: &[&str]| run(&arguments.iter().map(OsStr::new).collect::<Vec<_>>());

    let put = text(&["put", "a/../b", "v1"]);
    assert_eq!(put.status.code(), Some(0), "{}", stderr(&put));
    let version: u64 = stdout(&put).strip_suffix('\n').unwrap().parse().unwrap();
    let get = text(&["get", "a/../b"]);
    assert_eq!((get.status.code(), get.stdout.as_slice()), (Some(0), b"v1".as_slice()));
    let json = text(&["get", "a/../b", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!((&json["value"], &json["version"]), (&"v1".into(), &version.into()));

    let taken = text(&["put", "a/../b", "v2", "--if-absent"]);
    assert_eq!(taken.status.code(), Some(4));
    assert!(stderr(&taken).contains(&format!("version {version}")), "{}", stderr(&taken));
    let put_if =
        |version: u64| text(&["put", "a/../b", "v2", "--if-version", &version.to_string()]);
    assert_eq!(put_if(version + 1).status.code(), Some(4));
    assert_eq!(put_if(version).status.code(), Some(0));

    assert_eq!(text(&["del", "a/../b"]).status.code(), Some(0));
    let deleted = text(&["get", "a/../b"]);
    assert_eq!((deleted.status.code(), deleted.stdout.len()), (Some(3), 0));

    let raw_key = OsStr::from_bytes(b"\xff\x01");
    assert_eq!(run(&[OsStr::new("put"), raw_key, OsStr::new("")]).status.code(), Some(0));
    assert_eq!(text(&["get", "--key-base64", "_wE"]).status.code(), Some(0));

    let mut piped = kvctl()
        .env("KVCTL_ENDPOINTS", &endpoint)
        .args(["put", "piped", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    piped.stdin.take().unwrap().write_all(b"\0\xff\n").unwrap();
    assert!(piped.wait().unwrap().success());
    assert_eq!(text(&["get", "piped"]).stdout, b"\0\xff\n");

    // How many operations fit into one run depends on the machine.
    let closed_loop = || {
        let bench = text(&[
            "bench",
            "--route",
            "any",
            "--duration",
            "300ms",
            "--connections",
            "4",
            "--keys",
            "50",
            "--preload",
            "-o",
            "json",
        ]);
        let report: serde_json::Value = serde_json::from_slice(&bench.stdout).unwrap();
        assert_eq!(report["preload"]["operations"], 50);
        assert_eq!(report["result"]["misses"], 0);
        assert_eq!(report["result"]["errors"], serde_json::json!({}));
        report["result"]["operations"].as_u64().unwrap()
    };
    wait_for(closed_loop, |operations| *operations > 10);
}

#[test]
fn a_paced_bench_sends_the_requested_number_of_operations() {
    let paced = Fake::new().run(&[
        "bench",
        "--route",
        "any",
        "--duration",
        "500ms",
        "--rate",
        "400",
        "--connections",
        "4",
        "-o",
        "json",
    ]);
    let report: serde_json::Value = serde_json::from_slice(&paced.stdout).unwrap();
    assert_eq!(report["result"]["operations"], 200, "{report}");
}

/// Until the handler is installed, an interrupt kills the process.
fn wait_for_signal_handler(kvctl: &Child) {
    let listens = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", kvctl.id())).unwrap();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:\t")).unwrap();
        u64::from_str_radix(caught, 16).unwrap() & 2 != 0
    };
    wait_for(listens, |listens| *listens);
}

#[test]
fn a_command_under_nohup_survives_a_hangup() {
    let up = DevUp::start(&["--nodes", "1"]);
    up.wait_ready();
    let bench = Command::new("nohup")
        .arg(kvctl().get_program())
        .env("KVCTL_ENDPOINTS", format!("http://127.0.0.1:{}", up.port))
        .args(["bench", "--route", "any", "--rate", "20", "--duration", "3s", "-o", "json"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for_signal_handler(&bench);
    signal(bench.id() as i32, "HUP");
    let ended = bench.wait_with_output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
    let report: serde_json::Value = serde_json::from_slice(&ended.stdout).unwrap();
    assert!(report["result"]["elapsed_seconds"].as_f64().unwrap() > 2.5, "{report}");
}

#[test]
fn ctrl_c_ends_a_bench_with_the_results_so_far() {
    let up = DevUp::start(&["--nodes", "1"]);
    up.wait_ready();
    let loops: [&[&str]; 2] = [&[], &["--rate", "200"]];
    for pace in loops {
        let bench = kvctl()
            .env("KVCTL_ENDPOINTS", format!("http://127.0.0.1:{}", up.port))
            .args(["bench", "--route", "any", "--duration", "1h", "-o", "json"])
            .args(pace)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        wait_for_signal_handler(&bench);
        signal(bench.id() as i32, "INT");
        let ended = bench.wait_with_output().unwrap();
        let report: serde_json::Value = serde_json::from_slice(&ended.stdout).unwrap();
        let seconds = report["result"]["elapsed_seconds"].as_f64().unwrap();
        assert!(seconds < 600.0, "{pace:?}: {report}");
        assert_eq!(report["result"]["errors"], serde_json::json!({}), "{pace:?}");
    }
}

#[test]
fn a_bench_ends_in_time_though_its_nodes_hang() {
    let up = DevUp::start(&["--nodes", "1"]);
    up.wait_ready();
    signal(up.pid("n1").unwrap(), "STOP");
    let paces: [&[&str]; 2] = [&[], &["--rate", "500"]];
    for pace in paces {
        let bench = kvctl()
            .env("KVCTL_ENDPOINTS", format!("http://127.0.0.1:{}", up.port))
            .args(["bench", "--route", "any", "--duration", "300ms", "--timeout", "1h"])
            .args(["--connections", "4", "-o", "json"])
            .args(pace)
            .output()
            .unwrap();
        assert_eq!(bench.status.code(), Some(7), "{pace:?}: {}", stderr(&bench));
        let report: serde_json::Value = serde_json::from_slice(&bench.stdout).unwrap();
        assert!(report["result"]["elapsed_seconds"].as_f64().unwrap() < 60.0, "{report}");
        let errors = &report["result"]["errors"];
        assert_eq!(errors["unfinished"], 4, "{report}");
        let unstarted = if pace.is_empty() { None } else { Some(146) };
        assert_eq!(errors["not-started"].as_u64(), unstarted, "{report}");
    }
    signal(up.pid("n1").unwrap(), "CONT");
}

#[test]
fn usage_errors_are_printed_on_one_line() {
    let wrong: &[&[&str]] = &[
        &["put", "k"],
        &["put", "k", "v", "--file", "f"],
        &["put", "k", "--file", "/nonexistent"],
        &["put", "k", "v", "--if-version", "W/\"1\""],
        &["get", ""],
        &["get", "k", "--key-base64"],
        &["bench", "--read-share", "2"],
        &["bench", "--duration", "0s"],
        &["bench", "--connections", "0"],
        &["dev", "up", "--partitions", "3"],
        &["dev", "up", "--kvnode", "/nonexistent"],
        &["init", "--policy", "best"],
        &["--endpoints", "ftp://x", "status"],
        &["nonsense"],
    ];
    for arguments in wrong {
        let output = kvctl().args(*arguments).output().unwrap();
        let stderr_text = stderr(&output);
        let is_usage = output.status.code() == Some(2);
        let is_clear =
            arguments == &["get", "k", "--key-base64"] || stderr_text.lines().count() == 1;
        assert!(
            is_usage && is_clear && !stderr_text.contains("panicked"),
            "{arguments:?}: {stderr_text}"
        );
        assert!(output.stdout.is_empty());
    }
}

#[test]
fn a_missing_value_or_command_lists_the_options() {
    let put = stderr(&kvctl().args(["put", "k"]).output().unwrap());
    assert!(put.contains("standard input") && put.contains("--file"), "{put}");
    let bare = kvctl().env("KVCTL_ENDPOINTS", "a:1").output().unwrap();
    assert_eq!(bare.status.code(), Some(2));
    assert!(stderr(&bare).contains("Add spare nodes"), "{}", stderr(&bare));
}

#[test]
fn a_closed_port_exits_as_unreachable() {
    for arguments in [&["status"][..], &["get", "k"], &["put", "k", "v"], &["ring", "show"]] {
        let output = kvctl()
            .args(["--endpoints", "127.0.0.1:1", "--timeout", "300ms"])
            .args(arguments)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(7), "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).contains("refused"), "{arguments:?}: {}", stderr(&output));
    }
}

#[test]
fn a_closed_stdout_exits_cleanly() {
    let mut child = kvctl()
        .args(["completion", "bash"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), stderr(&output)), (Some(0), String::new()));
}

#[test]
fn an_uninitialized_cluster_suggests_init() {
    let dir = tempfile::tempdir().unwrap();
    let port = crate::support::free_port();
    std::fs::create_dir_all(dir.path().join("n1/data")).unwrap();
    let (client, peer) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{}", port + 1));
    let mut node = std::process::Command::new(crate::support::fake_node())
        .args(["--name", "n1", "--zone", "z1", "--client-addr", &client, "--peer-addr", &peer])
        .arg("--data-dir")
        .arg(dir.path().join("n1/data"))
        .spawn()
        .unwrap();
    let run = |arguments: &[&str]| {
        kvctl().args(["--endpoints", &client]).args(arguments).output().unwrap()
    };
    crate::support::wait_for(|| run(&["status"]), |output| output.status.success());
    let status = run(&["status"]);
    assert!(stdout(&status).contains("not initialised"), "{}", stdout(&status));
    assert!(stdout(&status).contains("kvctl init --endpoints"), "{}", stdout(&status));
    let get = run(&["get", "k"]);
    assert_eq!(get.status.code(), Some(7));
    assert!(stderr(&get).contains("kvctl init"), "{}", stderr(&get));

    let unreachable = format!("127.0.0.1:{}", port + 10);
    let partly = stdout(&run(&["status", "--endpoints", &format!("{client},{unreachable}")]));
    assert!(partly.contains(&format!("start the node at {unreachable}, then")), "{partly}");
    let early = run(&["init", "--endpoints", &format!("{client},{unreachable}")]);
    assert_eq!(early.status.code(), Some(7), "{}", stderr(&early));
    let silent = format!("no response from http://{unreachable};");
    assert!(stderr(&early).contains(&silent), "{}", stderr(&early));
    assert!(stderr(&early).contains("start kvnode at each endpoint first"), "{}", stderr(&early));
    assert!(stdout(&run(&["status"])).contains("not initialised"));

    std::fs::create_dir_all(dir.path().join("responses")).unwrap();
    let warnings = dir.path().join("responses/GET_v1_admin_warnings");
    std::fs::write(warnings, r#"{"warnings": []}"#).unwrap();
    let set_status = |status: serde_json::Value| {
        let path = dir.path().join("responses/GET_v1_admin_status");
        std::fs::write(path, status.to_string()).unwrap();
    };
    set_status(status_of(false));
    let init = run(&["init", "--replication-factor", "1", "--timeout", "500ms"]);
    assert!(init.status.success(), "{}", stderr(&init));
    assert!(stderr(&init).contains("some partitions have no leader"), "{}", stderr(&init));
    std::fs::remove_file(dir.path().join("bootstrapped")).unwrap();
    set_status(status_of(true));
    let init = run(&["init", "--replication-factor", "1"]);
    assert!(init.status.success(), "{}", stderr(&init));
    let capacity = "note: a partition count of 256 suits up to 8 nodes and 2.50 TiB of data\n";
    assert_eq!(stderr(&init), format!("The cluster was created.\n{capacity}"));
    assert_eq!(run(&["init"]).status.code(), Some(4));
    assert!(run(&["init", "--if-needed"]).status.success());
    node.kill().unwrap();
    node.wait().unwrap();
}
