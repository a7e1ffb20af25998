//! HTTP/2 clients that reset many requests, or that read slowly.

use anyhow::{Context, bail, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::metrics;
use integration_tests::outage::peak_resident_bytes;
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::frames::{
    self, ACK, CANCEL, DATA, END_STREAM, GOAWAY, HEADERS, PING, WINDOW_UPDATE, frame,
};
use integration_tests::wire::{Connection, Request};
use rustix::process::Signal;
use tokio::time::{Duration, timeout};

const MIB: u32 = 1 << 20;

async fn start_node() -> anyhow::Result<Cluster> {
    let arguments = ["--memory-bytes", "512MiB"].map(str::to_owned).to_vec();
    Cluster::start(ClusterOptions { nodes: 1, is_secure: false, arguments, ..Default::default() })
        .await
}

async fn connect(cluster: &Cluster, window: u32) -> anyhow::Result<Connection> {
    let mut connection = Connection::open(&cluster.node(0).client_address()).await?;
    connection.send(&frames::preface(window)).await?;
    Ok(connection)
}

/// Returns puts that are reset immediately, on the first `count` streams.
fn abandoned_puts(count: u32) -> Vec<u8> {
    let put = Request::put("/v1/kv/abandoned", "");

    let mut bytes = Vec::new();
    for stream in (1..2 * count).step_by(2) {
        bytes.extend(frames::request(stream, &put, ""));
        bytes.extend(frames::reset(stream, CANCEL));
    }
    bytes
}

async fn wait_for_response(connection: &mut Connection, stream: u32) -> anyhow::Result<()> {
    loop {
        let frame = timeout(READY_DEADLINE, connection.receive_frame()).await??;
        if frame.kind == GOAWAY {
            bail!("the node closed the connection: {}", frame.payload.escape_ascii());
        }
        if frame.kind == HEADERS && frame.stream == stream {
            return Ok(());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resets_that_queue_up_during_a_pause_fail_no_other_request() -> anyhow::Result<()> {
    const RESETS: u32 = 10_000;
    const LAST_STREAM: u32 = 2 * RESETS + 1;
    let cluster = start_node().await?;
    let mut connection = connect(&cluster, MIB).await?;

    let mut bytes = abandoned_puts(RESETS);
    bytes.extend(frames::request(LAST_STREAM, &Request::put("/v1/kv/unrelated", "v"), ""));
    // The first part fits in any socket's buffers.
    let (during, after) = bytes.split_at(32 << 10);

    cluster.node(0).pause()?;
    connection.send(during).await?;
    cluster.node(0).resume()?;
    connection.send(after).await?;

    wait_for_response(&mut connection, LAST_STREAM).await?;
    ensure!(cluster.http_get(0, "/v1/kv/unrelated").await? == b"v");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floods_of_resets_take_little_memory_and_lose_their_connections() -> anyhow::Result<()> {
    const FLOODS: u32 = 4;
    let cluster = start_node().await?;
    let before = peak_resident_bytes(cluster.node(0))?;

    let bytes = abandoned_puts(100_000);
    let flood = async || {
        let mut connection = connect(&cluster, MIB).await?;
        // The node closes the connection before it has read everything.
        let _ = connection.send(&bytes).await;
        anyhow::Ok(connection)
    };
    let _connections = futures_util::future::try_join_all((0..FLOODS).map(|_| flood())).await?;

    wait_for("the floods to be closed", READY_DEADLINE, async || {
        let series = "ringkv_http_connections_closed_total{reason=\"resets\"}";
        let closed = metrics::total(&cluster, series).await.map_err(|error| error.to_string())?;
        (closed == f64::from(FLOODS)).then_some(()).ok_or(format!("{closed} are closed"))
    })
    .await?;

    let growth = (peak_resident_bytes(cluster.node(0))? - before) >> 20;
    ensure!(growth < 64, "the node grew by {growth} MiB");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_delivers_a_response_that_is_still_in_its_socket() -> anyhow::Result<()> {
    let cluster = start_node().await?;
    let value = vec![7; MIB as usize / 2];
    cluster.client().put(b"large", value.clone().into(), &Default::default()).await?;

    // The closed window holds the response back until the node has announced its stop.
    let mut connection = connect(&cluster, 0).await?;
    connection.send(&frames::request(1, &Request::get("/v1/kv/large"), "")).await?;
    wait_for_response(&mut connection, 1).await?;
    cluster.node(0).signal(Signal::TERM)?;

    let open_window = |stream| frame(WINDOW_UPDATE, 0, stream, &MIB.to_be_bytes());
    let mut received = Vec::new();
    loop {
        let next = timeout(READY_DEADLINE, connection.receive_frame()).await?;
        let next = next.with_context(|| format!("after {} bytes", received.len()))?;

        if next.kind == PING {
            let pong = frame(PING, ACK, 0, &next.payload);
            connection.send(&[pong, open_window(0), open_window(1)].concat()).await?;
            // A slow reader, which acknowledges data after the node has written all of it.
            hold(Duration::from_millis(200)).await;
            connection.send(&open_window(0)).await?;
        } else if next.kind == DATA {
            received.extend(next.payload);
            if next.flags == END_STREAM {
                break;
            }
        }
    }
    ensure!(received == value);

    drop(connection);
    ensure!(cluster.node(0).wait_exit(READY_DEADLINE).await?.success());
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_small_responses_take_little_memory() -> anyhow::Result<()> {
    const LAST_STREAM: u32 = 499;
    let cluster = start_node().await?;
    let before = peak_resident_bytes(cluster.node(0))?;

    let get = Request::get("/version");
    let streams = (1..=LAST_STREAM).step_by(2);
    let gets: Vec<u8> = streams.flat_map(|stream| frames::request(stream, &get, "")).collect();

    let mut connections = Vec::new();
    for _ in 0..300 {
        let mut connection = connect(&cluster, 0).await?;
        connection.send(&gets).await?;
        // The node sends the headers, unless it closes the connection.
        let _ = wait_for_response(&mut connection, LAST_STREAM).await;
        connections.push(connection);
    }

    let growth = (peak_resident_bytes(cluster.node(0))? - before) >> 20;
    ensure!(growth < 80, "the node grew by {growth} MiB");

    let mut reader = connect(&cluster, MIB).await?;
    reader.send(&gets).await?;
    wait_for_response(&mut reader, LAST_STREAM).await?;
    cluster.finish()
}
