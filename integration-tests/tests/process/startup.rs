//! Node startup. A failed start prints one line with the reason, and exits with a code specific to
//! that reason.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary, ports};
use integration_tests::plans::kvctl_ok;
use integration_tests::shim::Shim;
use integration_tests::wait::wait_for;

fn run(arguments: &[&str], environment: &[(&str, &str)]) -> anyhow::Result<Output> {
    let output = Command::new(find_binary("kvnode", "KVNODE")?)
        .args(arguments)
        .envs(environment.iter().copied())
        .stdin(Stdio::null())
        .output();
    output.context("cannot start a node")
}

fn check(output: &Output, code: i32, part: &str) -> anyhow::Result<()> {
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(code), "{:?}, not {code}: {errors}", output.status);
    ensure!(output.stdout.is_empty(), "a failed start wrote to standard output");
    let mut reasons = errors.lines().filter(|line| line.starts_with("kvnode: "));
    let reason = reasons.next().with_context(|| format!("no reason in {errors:?}"))?;
    ensure!(reasons.next().is_none(), "more than one reason: {errors}");
    ensure!(reason.contains(part), "{reason:?} does not say {part:?}");
    Ok(())
}

#[test]
fn a_failed_start_prints_one_reason_and_exits_with_a_specific_code() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let text = |path: &Path| path.display().to_string();
    let data = text(&directory.path().join("data"));
    let (client, peer) = (ports::reserve()?, ports::reserve()?);
    let addresses = ["--client-addr", &client.address(), "--peer-addr", &peer.address()];
    let with = |more: &[&str]| {
        let mut arguments = addresses.map(str::to_owned).to_vec();
        arguments.extend(more.iter().map(|argument| (*argument).to_owned()));
        arguments
    };
    let start = |more: &[&str], environment: &[(&str, &str)]| {
        let arguments = with(more);
        run(&arguments.iter().map(String::as_str).collect::<Vec<_>>(), environment)
    };

    check(&start(&["--colour"], &[])?, 2, "--colour")?;
    check(&start(&[], &[("KVNODE_WEIGHT", "none")])?, 2, "KVNODE_WEIGHT")?;
    check(&start(&["--log-level", "inof"], &[])?, 2, "invalid level \"inof\"")?;
    check(&start(&["--config", "/none/such.toml"], &[])?, 3, "/none/such.toml")?;
    check(&run(&["--peer-addr", "192.0.2.1:7401"], &[])?, 4, "--insecure")?;
    check(&start(&["--credentials", "/none/such"], &[])?, 5, "/none/such/ca.crt")?;

    let taken = TcpListener::bind(client.address())?;
    check(&start(&["--data-dir", &data], &[])?, 10, &client.address())?;
    drop(taken);
    let taken = TcpListener::bind(peer.address())?;
    check(&start(&["--data-dir", &data], &[])?, 11, &peer.address())?;
    drop(taken);

    let foreign = directory.path().join("foreign");
    std::fs::create_dir(&foreign)?;
    std::fs::write(foreign.join("letter.txt"), "Dear reader")?;
    check(&start(&["--data-dir", &text(&foreign)], &[])?, 13, "letter.txt")?;
    let file = directory.path().join("file");
    std::fs::write(&file, "")?;
    check(&start(&["--data-dir", &text(&file)], &[])?, 16, &text(&file))?;
    Ok(())
}

#[test]
fn the_printed_configuration_round_trips() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let printed = run(&["--name=n7", "--seeds=a:1,b:2", "--print-config"], &[])?;
    ensure!(printed.status.success() && printed.stderr.is_empty(), "{printed:?}");
    let file = directory.path().join("kvnode.toml");
    std::fs::write(&file, &printed.stdout)?;
    let path = file.display().to_string();
    let again = run(&["--print-config"], &[("KVNODE_CONFIG", &path)])?;
    ensure!(again.stdout == printed.stdout, "{}", String::from_utf8_lossy(&again.stdout));
    Ok(())
}

#[test]
fn open_files_follow_the_raised_descriptor_limit() -> anyhow::Result<()> {
    let printed = Command::new("sh")
        .args(["-c", r#"ulimit -S -n 100 && ulimit -H -n 1000 && exec "$0" --print-config"#])
        .arg(find_binary("kvnode", "KVNODE")?)
        .output()?;
    let text = String::from_utf8_lossy(&printed.stdout);
    ensure!(text.contains("\nopen_files_max = 250\n"), "{printed:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_logs_the_resources_and_the_sizes() -> anyhow::Result<()> {
    let arguments = ["--memory-bytes=1GiB", "--memtable-bytes=100MiB"].map(str::to_owned).into();
    let options = ClusterOptions { nodes: 1, zones: 1, arguments, ..Default::default() };
    let cluster = Cluster::start_without_bootstrap(options).await?;
    let log = cluster.node(0).log();
    for part in [
        "memory_source=",
        "nodes_per_machine=12 memory_bytes=1GiB",
        "block_cache_bytes=256MiB memtable_bytes=100MiB wal_bytes_max=150MiB",
    ] {
        ensure!(log.contains(part), "{part:?} is missing: {log}");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_start_logs_what_it_waits_for() -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let options = ClusterOptions { nodes: 1, preload: Some(shim.clone()), ..Default::default() };
    let cluster = Cluster::start(options).await?;
    cluster.node(0).kill()?;
    shim.hold("n1", true)?;
    cluster.node(0).start()?;
    wait_for("a report of the start", READY_DEADLINE, async || {
        let log = cluster.node(0).log();
        log.contains("still starting after").then_some(()).ok_or(log)
    })
    .await?;
    shim.hold("n1", false)?;
    cluster.wait_ready().await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_sizes_that_lack_their_unit_warns_serves_and_stops() -> anyhow::Result<()> {
    let settings = ["compaction_bytes_per_second", "memtable_bytes", "wal_bytes_max"];
    let arguments = settings.map(|name| format!("--{}=40", name.replace('_', "-"))).into();
    let options = ClusterOptions { nodes: 1, zones: 1, arguments, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let log = cluster.node(0).log();
    for name in settings {
        let is_warning = |line: &str| line.contains(name) && line.contains("40MiB");
        ensure!(log.lines().any(is_warning), "no warning about {name}: {log}");
    }
    kvctl_ok(&cluster, &["put", "key", "value"]).await?;
    let (took, status) = cluster.node(0).terminate(Duration::from_secs(10)).await?;
    ensure!(status.success(), "it ended with {status:?} after {took:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn threads_follow_the_cpu_request() -> anyhow::Result<()> {
    let arguments = ["--cpus=9", "--nodes-per-machine=1", "--memory-bytes=1GiB"];
    let arguments = arguments.map(str::to_owned).into();
    let options = ClusterOptions { nodes: 1, zones: 1, arguments, ..Default::default() };
    let cluster = Cluster::start_without_bootstrap(options).await?;
    let log = cluster.node(0).log();
    ensure!(log.contains("background_jobs=4 shards=2 worker_threads=9 malloc_arenas=1"), "{log}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn threads_have_no_malloc_arenas_of_their_own() -> anyhow::Result<()> {
    /// glibc reserves this much for a thread's arena, aligned; the unused end is inaccessible.
    const ARENA_BYTES: u64 = 64 << 20;
    let options = ClusterOptions { nodes: 1, zones: 1, ..Default::default() };
    let cluster = Cluster::start_without_bootstrap(options).await?;
    let pid = cluster.node(0).pid().context("the node is not running")?;
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let address = |text| u64::from_str_radix(text, 16).ok();
    let reserved = maps.lines().filter_map(|line| line.split_once(" ---p ")?.0.split_once('-'));
    let arenas = reserved.filter_map(|(start, end)| address(start).zip(address(end))).filter(
        |(start, end)| {
            end % ARENA_BYTES == 0 && (ARENA_BYTES / 4 * 3..ARENA_BYTES).contains(&(end - start))
        },
    );
    ensure!(arenas.count() == 0, "{maps}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_node_can_use_a_data_directory() -> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 1, zones: 1, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    let (client, peer) = (ports::reserve()?, ports::reserve()?);
    let data = cluster.node(0).data_dir.display().to_string();
    let addresses = ["--client-addr", &client.address(), "--peer-addr", &peer.address()];
    let second = run(&[&addresses[..], &["--data-dir", &data]].concat(), &[])?;
    check(&second, 12, &data)?;

    let (took, status) = cluster.node(0).terminate(Duration::from_secs(10)).await?;
    ensure!(status.success(), "asked to stop, it ended with {status:?} after {took:?}");
    cluster.finish()
}
