//! Every command of a pipeline gets a reply that states whether it was executed, and pipelines stay
//! within their memory budget.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::ports::{self, Reservation};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::outage::peak_resident_bytes;
use integration_tests::plans::kvctl_ok;
use integration_tests::redis::{Redis, encode};
use integration_tests::wait::wait_for;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::Barrier;
use tokio::time::timeout;

/// With this memory, one connection can buffer 16 MiB.
const MEMORY_BYTES: u64 = 512 << 20;
const VALUE_BYTES: usize = 100_000;
/// This many values exceed the node's and the kernel's buffers.
const OVERFLOWING: usize = 600;
const OVERFLOW: &str = "-ERR not executed: the pipeline exceeds the node's buffer";
const STOPPING: &str = "-ERR not executed: the node is stopping";
const STOP_DEADLINE: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_beyond_the_buffer_ends_with_an_error_for_each_unexecuted_command()
-> anyhow::Result<()> {
    let (cluster, port) = start(&[]).await?;
    let mut redis = Redis::connect(&port.address()).await?;
    let pair = [encode(&[b"INCR", b"counter"]), echo()].concat();
    for _ in 0..OVERFLOWING {
        redis.send_bytes(&pair).await?;
    }
    let replies = replies(&mut redis, 2 * OVERFLOWING).await?;
    redis.expect_end().await?;
    let executed = executed_before(OVERFLOW, &replies)?;
    let counter = Redis::connect(&port.address()).await?.call_line("GET counter").await?;
    ensure!(counter == executed.div_ceil(2).to_string(), "{counter} after {executed} commands");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_stalls_gets_errors_and_its_open_transaction_is_discarded()
-> anyhow::Result<()> {
    /// The replies to this many commands exceed the kernel's buffers.
    const QUEUED: usize = 400_000;
    let (cluster, port) = start(&["--body-idle-timeout", "1s"]).await?;
    let mut redis = Redis::connect(&port.address()).await?;
    redis.expect("MULTI -> +OK\nINCR counter -> +QUEUED").await?;
    // A nested `MULTI` is an error that leaves the transaction open.
    redis.send_bytes(&[&b"MULTI\n".repeat(QUEUED)[..], b"EXEC\n"].concat()).await?;
    let mut other = Redis::connect(&port.address()).await?;
    // The open transaction holds a part of the request buffer until it is discarded.
    wait_for("the buffer to be released", READY_DEADLINE, async || {
        let metrics = cluster.http_get(0, "/metrics").await.map_err(|error| error.to_string())?;
        let metrics = String::from_utf8_lossy(&metrics);
        let used = metrics.lines().find_map(|line| line.strip_prefix("ringkv_http_bodies_bytes "));
        (used == Some("0")).then_some(()).ok_or(format!("{used:?} bytes in use"))
    })
    .await?;
    let replies = replies(&mut redis, QUEUED + 1).await?;
    redis.expect_end().await?;
    executed_before("-ERR not executed: earlier replies were not read", &replies)?;
    other.expect("GET counter -> $-1").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reads_its_replies_is_only_slowed() -> anyhow::Result<()> {
    let (cluster, port) = start(&[]).await?;
    let mut pipe = Command::new("redis-cli")
        .args(["-h", "127.0.0.1", "-p", &port.port().to_string(), "--pipe"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut input = pipe.stdin.take().context("redis-cli has no input")?;
    // Each write waits for the disk, so the input arrives faster than it is executed.
    let writes = [encode(&[b"INCR", b"a"]), encode(&[b"INCR", b"b"])].concat().repeat(2);
    let group = [writes, echo()].concat();
    for _ in 0..OVERFLOWING {
        input.write_all(&group).await?;
    }
    drop(input);
    let output = String::from_utf8(pipe.wait_with_output().await?.stdout)?;
    ensure!(output.contains(&format!("errors: 0, replies: {}", 5 * OVERFLOWING)), "{output}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_pipeline_is_executed_although_its_client_disconnects() -> anyhow::Result<()> {
    const ROUNDS: usize = 150;
    let (cluster, port) = start(&[]).await?;
    let pipeline = b"INCR a\nINCR b\n".repeat(ROUNDS);
    let mut half_closed = Redis::connect(&port.address()).await?;
    half_closed.send_bytes(&pipeline).await?;
    half_closed.finish_sending().await?;
    ensure!(replies(&mut half_closed, 2 * ROUNDS).await?.last() == Some(&format!(":{ROUNDS}")));
    half_closed.expect_end().await?;

    Redis::connect(&port.address()).await?.send_bytes(&pipeline).await?;
    let mut redis = Redis::connect(&port.address()).await?;
    wait_for("the last command", READY_DEADLINE, async || match redis.call_line("GET b").await {
        Ok(count) if count == (2 * ROUNDS).to_string() => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_over_tls_ends_with_an_error_for_each_unexecuted_command() -> anyhow::Result<()>
{
    let (cluster, _, mut redis) = start_secure(&[]).await?;
    let token = kvctl_ok(&cluster, &["token", "create", "app", "--write", "counter"]).await?;
    wait_for("the token", READY_DEADLINE, async || {
        match redis.call(&["AUTH", token.trim()]).await {
            Ok(reply) if reply == "+OK" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;
    let command = echo();
    for _ in 0..OVERFLOWING {
        redis.send_bytes(&command).await?;
    }
    executed_before(OVERFLOW, &replies(&mut redis, OVERFLOWING).await?)?;
    redis.expect_end().await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_without_a_token_is_disconnected_if_it_sends_and_reads_nothing()
-> anyhow::Result<()> {
    /// Far more than the node's buffer and the kernel's.
    const BYTES_MAX: usize = 256 << 20;
    let (cluster, _, mut redis) = start_secure(&["--body-idle-timeout", "1s"]).await?;
    let (piece, mut sent) = (b"GET a\n".repeat(10_000), 0);
    while timeout(READY_DEADLINE, redis.send_bytes(&piece)).await.context("still open")?.is_ok() {
        sent += piece.len();
        ensure!(sent < BYTES_MAX, "the node keeps reading");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_does_not_wait_for_a_tls_handshake() -> anyhow::Result<()> {
    let (cluster, port, _) = start_secure(&[]).await?;
    let _silent = TcpStream::connect(port.address()).await?;
    // Connections are accepted in order.
    let security = &cluster.credentials().context("no credentials")?.security;
    drop(Redis::connect_tls(&port.address(), security).await?);
    cluster.node(0).terminate(STOP_DEADLINE).await?;
    let log = cluster.node(0).log();
    ensure!(!log.contains("Redis connections that did not finish"), "{log}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_pauses_after_its_last_command_still_gets_all_replies() -> anyhow::Result<()>
{
    const VALUE_BYTES: usize = 1 << 20;
    /// The reply exceeds the kernel's buffers.
    const REPEATS: usize = 15;
    let (cluster, port) = start(&["--body-idle-timeout", "1s"]).await?;
    let mut redis = Redis::connect(&port.address()).await?;
    ensure!(redis.call(&["SET", "a", &"v".repeat(VALUE_BYTES)]).await? == "+OK");
    redis.send_bytes(format!("INCR b\nMGET{}\n", " a".repeat(REPEATS)).as_bytes()).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    ensure!(redis.reply().await? == ":1");
    ensure!(redis.whole_reply().await?.len() > REPEATS * VALUE_BYTES);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_ends_a_parallel_run_between_its_commands() -> anyhow::Result<()> {
    /// Each command waits for the request timeout, so together they outlast the shutdown.
    const COMMANDS: usize = 200;
    let arguments = ["--redis-pipeline", "parallel", "--request-timeout", "300ms"];
    let (cluster, spare, mut redis) = start_without_majority(&arguments).await?;
    let reads = b"GET {tag}a\nGET {tag}b\n".repeat(COMMANDS / 2);
    redis.send_bytes(&[b"PING\n", &reads[..]].concat()).await?;
    ensure!(redis.reply().await? == "+PONG");
    cluster.node(spare).terminate(STOP_DEADLINE).await?;
    executed_before(STOPPING, &replies(&mut redis, COMMANDS).await?)?;
    (0..3).try_for_each(|node| cluster.node(node).resume())?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reply_in_a_parallel_run_does_not_wait_for_the_timeouts_of_all_later_commands()
-> anyhow::Result<()> {
    /// The timeouts of this many commands add up to more than the client waits for a reply.
    const COMMANDS: usize = 200;
    let arguments = ["--redis-pipeline", "parallel", "--request-timeout", "300ms"];
    let (cluster, _, mut redis) = start_without_majority(&arguments).await?;
    redis.send_bytes(&[&b"GET first\n"[..], &b"GET later\n".repeat(COMMANDS)].concat()).await?;
    let replies = replies(&mut redis, 3).await?;
    ensure!(replies.iter().all(|it| it.starts_with('-')), "{replies:?}");
    (0..3).try_for_each(|node| cluster.node(node).resume())?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reads_of_a_parallel_run_may_exceed_the_response_buffer() -> anyhow::Result<()> {
    const KEYS: usize = 100;
    const DELETED: usize = 34;
    let (cluster, port) = start(&["--redis-pipeline", "parallel"]).await?;
    let mut redis = Redis::connect(&port.address()).await?;
    let value = |key: usize| format!("{key:05}").repeat(100_000);
    for key in 0..KEYS + DELETED {
        ensure!(redis.call(&["SET", &key.to_string(), &value(key)]).await? == "+OK");
    }
    // The replies of these writes fill the buffer while the reads before them are postponed.
    let lines: Vec<_> = (0..8)
        .map(|key| format!("GET {key}"))
        .chain((KEYS..KEYS + DELETED).map(|key| format!("GETDEL {key}")))
        .collect();
    let replies = redis.pipeline(&lines.iter().map(String::as_str).collect::<Vec<_>>()).await?;
    for (key, reply) in replies[..8].iter().enumerate() {
        ensure!(*reply == value(key), "{key}: {reply:.100}");
    }
    // A read that is postponed must still come before the write.
    let lines: Vec<_> =
        (0..KEYS).flat_map(|key| [format!("GET {key}"), format!("SET {key} new")]).collect();
    let replies = redis.pipeline(&lines.iter().map(String::as_str).collect::<Vec<_>>()).await?;
    for (key, pair) in replies.chunks(2).enumerate() {
        ensure!(pair == [value(key), "+OK".to_owned()], "{key}: {:.100}, {}", pair[0], pair[1]);
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_keeps_its_other_sections_if_keys_cannot_be_counted() -> anyhow::Result<()> {
    let (cluster, _, mut redis) = start_without_majority(&["--request-timeout", "300ms"]).await?;
    redis.expect("INFO keyspace -> -...\nINFO server keyspace -> # Server...").await?;
    (0..3).try_for_each(|node| cluster.node(node).resume())?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_replies_to_a_hanging_command_and_to_those_behind_it()
-> anyhow::Result<()> {
    let (cluster, spare, mut redis) = start_without_majority(&["--request-timeout", "60s"]).await?;
    redis.send_bytes(b"PING\nINCR a\nINCR b\n").await?;
    ensure!(redis.reply().await? == "+PONG", "a reply waits for the next command");
    let (_, status) = cluster.node(spare).terminate(STOP_DEADLINE).await?;
    ensure!(status.success(), "{status}");
    let replies = replies(&mut redis, 2).await?;
    ensure!(replies[0].starts_with("-ERR outcome unknown"), "{replies:?}");
    ensure!(replies[1] == STOPPING, "{replies:?}");
    redis.expect_end().await?;
    (0..3).try_for_each(|node| cluster.node(node).resume())?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_reads_a_slow_upload_to_its_end() -> anyhow::Result<()> {
    /// The upload lasts about 4.5 s, and the node is idle between its pieces.
    const PIECES: usize = 90;
    const PAUSE: Duration = Duration::from_millis(50);
    let (cluster, port) = start(&[]).await?;
    let command = encode(&[b"SET", b"key", &[b'v'; 200]]);
    let started = Barrier::new(3);
    let upload = async |piece_bytes: usize| {
        let mut redis = Redis::connect(&port.address()).await?;
        let commands = PIECES * piece_bytes / command.len();
        let bytes = command.repeat(commands + 1);
        let mut pieces = bytes.chunks(piece_bytes);
        redis.send_bytes(pieces.next().context("no piece")?).await?;
        ensure!(redis.reply().await? == "+OK");
        started.wait().await;
        let mut ticks = tokio::time::interval(PAUSE);
        for piece in pieces {
            redis.send_bytes(piece).await?;
            ticks.tick().await;
        }
        executed_before(STOPPING, &replies(&mut redis, commands).await?)
    };
    let stop = async {
        started.wait().await;
        cluster.node(0).terminate(STOP_DEADLINE).await
    };
    // Large pieces of whole commands, and small pieces of which every other one ends within a
    // command.
    tokio::try_join!(upload(100 * command.len()), upload(5 * command.len() / 2), stop)?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_pipelines_of_100_mb_that_read_nothing_stay_within_the_memory_budget()
-> anyhow::Result<()> {
    const COMMANDS: usize = 1000;
    let (cluster, port) = start(&[]).await?;
    let (address, command) = (port.address(), echo());
    let mut clients = try_join_all((0..100).map(|_| async {
        let mut redis = Redis::connect(&address).await?;
        for _ in 0..COMMANDS {
            redis.send_bytes(&command).await?;
            // The clients share a task. If each filled its socket in turn, the others would pause
            // within a command for so long that the node takes their memory back.
            tokio::task::yield_now().await;
        }
        anyhow::Ok(redis)
    }))
    .await?;
    Redis::connect(&address).await?.expect("INCR other -> :1").await?;
    for redis in &mut clients[..3] {
        executed_before(OVERFLOW, &replies(redis, COMMANDS).await?)?;
    }
    let peak = peak_resident_bytes(cluster.node(0))?;
    println!("the node has used {} MiB", peak >> 20);
    ensure!(peak < MEMORY_BYTES / 2, "the node has used {} MiB", peak >> 20);
    cluster.finish()
}

/// Starts one node with a Redis port.
async fn start(more_arguments: &[&str]) -> anyhow::Result<(Cluster, Reservation)> {
    start_with(false, more_arguments).await
}

/// Starts one node with a Redis port, and opens an unauthenticated TLS connection to it.
async fn start_secure(more_arguments: &[&str]) -> anyhow::Result<(Cluster, Reservation, Redis)> {
    let (cluster, port) = start_with(true, more_arguments).await?;
    let security = &cluster.credentials().context("no credentials")?.security;
    let redis = Redis::connect_tls(&port.address(), security).await?;
    Ok((cluster, port, redis))
}

async fn start_with(
    is_secure: bool,
    more_arguments: &[&str],
) -> anyhow::Result<(Cluster, Reservation)> {
    let port = ports::reserve()?;
    let arguments = ["--redis-addr", &port.address(), "--memory-bytes", &MEMORY_BYTES.to_string()];
    let arguments = arguments.iter().chain(more_arguments).map(|it| (*it).to_owned()).collect();
    let options = ClusterOptions { nodes: 1, is_secure, arguments, ..ClusterOptions::default() };
    Ok((Cluster::start(options).await?, port))
}

/// Starts a spare with a Redis port, connects to it, and pauses the three other nodes.
async fn start_without_majority(
    more_arguments: &[&str],
) -> anyhow::Result<(Cluster, usize, Redis)> {
    let options = ClusterOptions { is_secure: false, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let port = ports::reserve()?;
    let address = port.address();
    let arguments = [&["--redis-addr", &address], more_arguments].concat();
    let spare = cluster.add_spare_with("z1", &arguments).await?;
    let mut redis = Redis::connect(&address).await?;
    wait_for("a write", READY_DEADLINE, async || match redis.call_line("SET a 1").await {
        Ok(reply) if reply == "+OK" => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    (0..3).try_for_each(|node| cluster.node(node).pause())?;
    Ok((cluster, spare, redis))
}

/// Returns a large command with a large reply.
fn echo() -> Vec<u8> {
    encode(&[b"ECHO", &vec![b'v'; VALUE_BYTES]])
}

async fn replies(redis: &mut Redis, count: usize) -> anyhow::Result<Vec<String>> {
    let mut replies = Vec::with_capacity(count);
    for number in 0..count {
        replies.push(redis.reply().await.with_context(|| format!("reply {number} of {count}"))?);
    }
    Ok(replies)
}

/// Returns the number of replies before the first `error`, and checks that all later replies are
/// that error too.
fn executed_before(error: &str, replies: &[String]) -> anyhow::Result<usize> {
    let first = replies.iter().position(|reply| reply == error).context("nothing was rejected")?;
    ensure!(first > 0, "nothing was executed");
    ensure!(replies[first..].iter().all(|reply| reply == error), "a later command was executed");
    Ok(first)
}
