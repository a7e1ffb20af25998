//! Every command of a pipeline gets a reply that tells whether it was executed, and pipelines stay within their memory.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::ports::{self, Reservation};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::redis::{Redis, encode};
use integration_tests::wait::wait_for;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::greedy_clients::peak_resident_bytes;

/// With this memory, one connection can buffer 16 MiB.
const MEMORY_BYTES: u64 = 512 << 20;
const VALUE_BYTES: usize = 100_000;
/// So many values exceed the node's buffer and the kernel's.
const OVERFLOWING: usize = 600;
const OVERFLOW: &str = "-ERR not executed: the pipeline exceeds the node's buffer";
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
    let counter = Redis::connect(&port.address()).await?.ask("GET counter").await?;
    ensure!(counter == executed.div_ceil(2).to_string(), "{counter} after {executed} commands");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_stalls_gets_errors_and_its_open_transaction_is_discarded()
-> anyhow::Result<()> {
    /// Their replies exceed the kernel's buffers.
    const QUEUED: usize = 400_000;
    let (cluster, port) = start(&["--body-idle-timeout", "1s"]).await?;
    let mut redis = Redis::connect(&port.address()).await?;
    redis.expect("MULTI -> +OK\nINCR counter -> +QUEUED").await?;
    // A nested `MULTI` is an error that leaves the transaction open.
    redis.send_bytes(&[&b"MULTI\n".repeat(QUEUED)[..], b"EXEC\n"].concat()).await?;
    let mut other = Redis::connect(&port.address()).await?;
    // The open transaction holds a part of the request buffer until it is discarded.
    wait_for("the buffer to be released", READY_DEADLINE, async || {
        let metrics = cluster.ask(0, "/metrics").await.map_err(|error| error.to_string())?;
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
    wait_for("the last command", READY_DEADLINE, async || match redis.ask("GET b").await {
        Ok(count) if count == (2 * ROUNDS).to_string() => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_replies_to_a_hanging_command_and_to_those_behind_it()
-> anyhow::Result<()> {
    let options = ClusterOptions { is_secure: false, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let port = ports::reserve()?;
    let arguments = ["--redis-addr", &port.address(), "--request-timeout", "60s"];
    let spare = cluster.add_spare_with("z1", &arguments).await?;
    let mut redis = Redis::connect(&port.address()).await?;
    wait_for("a write", READY_DEADLINE, async || match redis.ask("SET a 1").await {
        Ok(reply) if reply == "+OK" => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    (0..3).try_for_each(|node| cluster.node(node).pause())?;

    redis.send_bytes(b"PING\nINCR a\nINCR b\n").await?;
    ensure!(redis.reply().await? == "+PONG", "a reply waits for the next command");
    let (_, status) = cluster.node(spare).terminate(STOP_DEADLINE).await?;
    ensure!(status.success(), "{status}");
    let replies = replies(&mut redis, 2).await?;
    ensure!(replies[0].starts_with("-ERR outcome unknown"), "{replies:?}");
    ensure!(replies[1] == "-ERR not executed: the node is stopping", "{replies:?}");
    redis.expect_end().await?;
    (0..3).try_for_each(|node| cluster.node(node).resume())?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_reads_a_slow_upload_to_its_end() -> anyhow::Result<()> {
    /// The upload lasts about 3.5 s, and the node is idle between its pieces.
    const PIECES: usize = 70;
    const PAUSE: Duration = Duration::from_millis(50);
    const PIECE_COMMANDS: usize = 100;
    let (cluster, port) = start(&[]).await?;
    let mut redis = Redis::connect(&port.address()).await?;
    redis.expect("INCR counter -> :1").await?;
    let piece = encode(&[b"SET", b"key", &[b'v'; 200]]).repeat(PIECE_COMMANDS);
    let upload = async {
        let mut ticks = tokio::time::interval(PAUSE);
        for _ in 0..PIECES {
            redis.send_bytes(&piece).await?;
            ticks.tick().await;
        }
        replies(&mut redis, PIECES * PIECE_COMMANDS).await
    };
    let (replies, _) = tokio::try_join!(upload, cluster.node(0).terminate(STOP_DEADLINE))?;
    executed_before("-ERR not executed: the node is stopping", &replies)?;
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
        }
        anyhow::Ok(redis)
    }))
    .await?;
    Redis::connect(&address).await?.expect("INCR other -> :1").await?;
    for redis in &mut clients[..3] {
        executed_before(OVERFLOW, &replies(redis, COMMANDS).await?)?;
    }
    let peak = peak_resident_bytes(&cluster)?;
    println!("the node has used {} MiB", peak >> 20);
    ensure!(peak < MEMORY_BYTES / 2, "the node has used {} MiB", peak >> 20);
    cluster.finish()
}

/// One node with a Redis port.
async fn start(more_arguments: &[&str]) -> anyhow::Result<(Cluster, Reservation)> {
    let port = ports::reserve()?;
    let arguments = ["--redis-addr", &port.address(), "--memory-bytes", &MEMORY_BYTES.to_string()];
    let arguments = arguments.iter().chain(more_arguments).map(|it| (*it).to_owned()).collect();
    let options =
        ClusterOptions { nodes: 1, is_secure: false, arguments, ..ClusterOptions::default() };
    Ok((Cluster::start(options).await?, port))
}

/// A large command with a large reply.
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

/// The number of replies before the first `error`. All replies after it must be that error too.
fn executed_before(error: &str, replies: &[String]) -> anyhow::Result<usize> {
    let first = replies.iter().position(|reply| reply == error).context("nothing was rejected")?;
    ensure!(first > 0, "nothing was executed");
    ensure!(replies[first..].iter().all(|reply| reply == error), "a later command was executed");
    Ok(first)
}
