//! After a stall, a node applies no write that has waited for it, and keeps its connections.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::BytesMut;
use integration_tests::cluster::{Cluster, ClusterOptions, Node, READY_DEADLINE, ports};
use integration_tests::redis::Redis;
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::{Connection, Request, frames};
use kvapi::multiplex::{Frame, Kind, MULTIPLEX_PATH, PART_BYTES_MAX, PROTOCOL, encode_request};
use test_faults::proxy::Proxy;

const STALL: Duration = Duration::from_millis(2500);
const REJECTED: &str = "-ERR not executed: the node was stalled; nothing was changed";

fn options() -> ClusterOptions {
    ClusterOptions { partitions: 4, serves_redis: true, is_secure: false, ..Default::default() }
}

/// Connects to the first node's Redis port, or to a proxy of it.
async fn connect_redis(cluster: &Cluster, address: &str) -> anyhow::Result<Redis> {
    let Some(credentials) = cluster.credentials() else { return Redis::connect(address).await };

    let mut redis = Redis::connect_tls(address, &credentials.security).await?;
    let header = credentials.security.authorization().context("no token")?.to_str()?;
    ensure!(redis.call(&["AUTH", header.trim_start_matches("Bearer ")]).await? == "+OK");
    Ok(redis)
}

fn put(key: &str) -> Request {
    Request::put(format!("/v1/kv/{key}"), "v")
}

async fn expect_rejection(connection: &mut Connection) -> anyhow::Result<()> {
    let reply = connection.receive(false).await?;
    let problem = reply.problem().with_context(|| format!("not rejected: {reply}"))?;
    ensure!(reply.status == 503 && problem.outcome == kvapi::Outcome::NotApplied, "{reply}");
    ensure!(problem.detail == "the node was stalled", "{reply}");
    Ok(())
}

async fn expect_no_late_key(cluster: &Cluster) -> anyhow::Result<()> {
    let listed = crate::redis::http(cluster, &Request::get("/v1/kv?prefix=late")).await?;
    ensure!(listed.status == 200 && !listed.to_string().contains("late"), "{listed}");
    Ok(())
}

/// Reads until these streams have ended, and returns the body of each.
async fn http2_bodies(connection: &mut Connection, streams: usize) -> anyhow::Result<Vec<String>> {
    let mut bodies = Vec::new();
    while bodies.len() < streams {
        let frame = connection.receive_frame().await?;
        ensure!(![frames::GOAWAY, frames::RST_STREAM].contains(&frame.kind), "{frame:?}");
        if frame.stream != 0 && frame.flags & frames::END_STREAM != 0 {
            let body = if frame.kind == frames::DATA { frame.payload } else { Vec::new() };
            bodies.push(String::from_utf8(body)?);
        }
    }
    Ok(bodies)
}

async fn check_http(is_secure: bool) -> anyhow::Result<()> {
    const STREAMS: u32 = 40;
    let cluster = Cluster::start(ClusterOptions { is_secure, ..options() }).await?;
    let host = cluster.node(0).client_address();
    let mut idle = Connection::open(&host).await?;
    let mut pipelined = Connection::open(&host).await?;
    let mut http2 = Connection::open(&host).await?;
    http2
        .send(&[frames::preface(1 << 16), frames::request(1, &put("early"), &host)].concat())
        .await?;
    ensure!(http2_bodies(&mut http2, 1).await? == [""]);

    let mut multiplexed = Connection::open(&host).await?;
    let upgrade =
        Request::get(MULTIPLEX_PATH).header("connection", "upgrade").header("upgrade", PROTOCOL);
    multiplexed.send(&upgrade.bytes(&host)).await?;
    ensure!(multiplexed.receive(true).await?.status == 101);

    cluster.node(0).pause()?;
    let transaction =
        serde_json::json!({ "ops": [{ "op": "put", "key": "late-txn", "value": "v" }] });
    let requests =
        [put("late-first"), Request::post_json("/v1/txn", &transaction), put("late-last")];
    pipelined.send(&requests.iter().flat_map(|it| it.bytes(&host)).collect::<Vec<_>>()).await?;
    for stream in (3..).step_by(2).take(STREAMS as usize) {
        let request = Request::put("/v1/kv/late-http2", vec![0; 1000]);
        http2.send(&frames::request(stream, &request, &host)).await?;
    }
    let mut call = BytesMut::new();
    encode_request(&mut call, 1, &http::Request::put("/v1/kv/late-call").body("v".into())?);
    multiplexed.send(&call).await?;

    // With TLS, this request is sent only after the stall, as by a proxy that has kept it meanwhile.
    let queued = async {
        let mut queued = Connection::open(&host).await?;
        queued.send(&put("late-queued").bytes(&host)).await?;
        expect_rejection(&mut queued).await
    };
    let resume = async {
        hold(STALL).await;
        cluster.node(0).resume()
    };
    tokio::try_join!(queued, resume)?;

    for _ in &requests {
        expect_rejection(&mut pipelined).await?;
    }
    let bodies = http2_bodies(&mut http2, STREAMS as usize).await?;
    ensure!(bodies.iter().all(|body| body.contains("the node was stalled")), "{bodies:?}");
    let mut rest = BytesMut::from(&multiplexed.read_to_end().await?[..]);
    let frame = Frame::take(&mut rest, PART_BYTES_MAX)?.context("no frame")?;
    ensure!((frame.kind, frame.id) == (Kind::GoAway, 0) && rest.is_empty(), "{frame:?}");

    cluster.wait_ready().await?;
    for connection in [&mut pipelined, &mut idle] {
        connection.send(&put("fresh").bytes(&host)).await?;
        let reply = connection.receive(false).await?;
        ensure!(reply.status == 204, "{reply}");
    }
    http2.send(&frames::request(2 * STREAMS + 3, &put("fresh"), &host)).await?;
    ensure!(http2_bodies(&mut http2, 1).await? == [""]);

    expect_no_late_key(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_http_writes_are_rejected() -> anyhow::Result<()> {
    check_http(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_https_writes_are_rejected() -> anyhow::Result<()> {
    check_http(true).await
}

async fn check_redis(is_secure: bool) -> anyhow::Result<()> {
    /// Together, these values exceed the socket buffers of the node and the proxy.
    const VALUES: usize = 1500;
    let arguments = vec!["--body-idle-timeout=1s".to_owned()];
    let cluster = Cluster::start(ClusterOptions { is_secure, arguments, ..options() }).await?;
    let address = cluster.node(0).redis_address()?;
    let port = ports::reserve()?;
    let _proxy = Proxy::start_to(port.port(), address.parse()?, Duration::ZERO)?;

    let mut idle = connect_redis(&cluster, &address).await?;
    let mut bulk = connect_redis(&cluster, &port.address()).await?;
    let mut redis = connect_redis(&cluster, &address).await?;
    // The stall interrupts a command, for longer than the client itself may pause.
    redis.send_bytes(b"SET early v\r\nSET late-").await?;
    ensure!(redis.reply().await? == "+OK");

    cluster.node(0).pause()?;
    let lines = [
        ("split v", REJECTED),
        ("GET early", "v"),
        ("MULTI", "+OK"),
        ("INCR late-queued", "+QUEUED"),
        ("EXEC", REJECTED),
        ("EVAL \"redis.call('incr',KEYS[1])\" 1 late-script", REJECTED),
        ("MSET late-a 1 late-b 2", REJECTED),
        ("PING", "+PONG"),
        ("INCR late-last", REJECTED),
    ];
    let mixed = async {
        let replies = redis.pipeline(&lines.map(|(line, _)| line)).await?;
        ensure!(replies == lines.map(|(_, reply)| reply), "{replies:#?}");
        redis.expect("INCR mixed -> :1").await
    };
    let large = async {
        let line = format!("SET late-bulk {}", "v".repeat(10_000));
        let replies = bulk.pipeline(&vec![line.as_str(); VALUES]).await?;
        let executed = replies.iter().position(|reply| reply != REJECTED);
        ensure!(executed.is_none(), "command {executed:?}: {:?}", executed.map(|at| &replies[at]));
        bulk.expect("INCR bulk -> :1").await
    };
    let queued = async {
        // With TLS, the reply to `AUTH` proves that the client is still waiting.
        if is_secure {
            return Ok(());
        }
        let expected = "-LOADING the node was stalled; nothing was changed";
        Redis::connect(&address)
            .await?
            .expect(&format!("INCR late-new -> {expected}\nINCR new -> :1"))
            .await
    };
    let resume = async {
        hold(STALL).await;
        cluster.node(0).resume()
    };
    tokio::try_join!(mixed, large, queued, resume)?;

    idle.expect("INCR idle -> :1").await?;
    expect_no_late_key(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_redis_writes_are_rejected() -> anyhow::Result<()> {
    check_redis(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_redis_writes_are_rejected_with_tls() -> anyhow::Result<()> {
    check_redis(true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pauses_of_a_second_reject_nothing() -> anyhow::Result<()> {
    let cluster = Cluster::start(options()).await?;
    let mut redis = Redis::connect(&cluster.node(0).redis_address()?).await?;

    for count in 1..=3 {
        cluster.node(0).pause()?;
        redis.send_bytes(b"INCR counter\r\n").await?;
        hold(Duration::from_secs(1)).await;
        cluster.node(0).resume()?;

        let reply = redis.reply().await?;
        ensure!(reply == format!(":{count}"), "{reply}");
    }
    cluster.finish()
}

/// Starts a cluster with a spare, which forwards every command.
async fn start_with_forwarder() -> anyhow::Result<(Cluster, ports::Reservation)> {
    let mut cluster = Cluster::start(ClusterOptions { has_own_clocks: true, ..options() }).await?;
    let port = ports::reserve()?;
    let spare = cluster.add_spare_with("z1", &["--redis-addr", &port.address()]).await?;
    cluster.wait_node_ready(spare).await?;
    Ok((cluster, port))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_write_is_answered_within_four_seconds_and_its_stalled_leader_drops_it()
-> anyhow::Result<()> {
    let (cluster, port) = start_with_forwarder().await?;
    let mut redis = Redis::connect(&port.address()).await?;
    let mut other = Redis::connect(&port.address()).await?;
    redis.expect("SET {tag}early v -> +OK").await?;

    // No other node can take over, so the leader could still commit the writes.
    let members = &cluster.nodes()[..3];
    members.iter().try_for_each(Node::pause)?;
    let began = Instant::now();
    let transaction = ["MULTI", "INCR late{tag}queued", "EXEC"];
    let (single, replies) =
        tokio::try_join!(redis.call_line("INCR late{tag}"), other.pipeline(&transaction))?;
    ensure!(began.elapsed() < Duration::from_secs(4), "the replies took {:?}", began.elapsed());
    ensure!(
        [&single, &replies[2]].iter().all(|it| it.starts_with("-ERR outcome unknown")),
        "{single} {replies:?}"
    );
    members.iter().try_for_each(Node::resume)?;

    wait_for("a later write", READY_DEADLINE, async || {
        redis.expect("SET {tag}later v -> +OK").await.map_err(|error| error.to_string())
    })
    .await?;
    expect_no_late_key(&cluster).await?;
    cluster.finish()
}

/// A suspend stops the clock of the request's deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_node_does_not_forward_a_write_that_was_waiting_for_a_leader()
-> anyhow::Result<()> {
    let (cluster, port) = start_with_forwarder().await?;
    let (members, forwarder) = (&cluster.nodes()[..3], cluster.node(3));
    let mut redis = Redis::connect(&port.address()).await?;
    members.iter().try_for_each(Node::kill)?;
    // The read makes the forwarder notice that its connections are closed.
    let mut reader = Redis::connect(&port.address()).await?;
    reader.send_bytes(b"PING\r\nGET late\r\n").await?;
    ensure!(reader.reply().await? == "+PONG");

    // The first reply is sent while the write waits.
    redis.send_bytes(b"PING\r\nINCR late\r\n").await?;
    ensure!(redis.reply().await? == "+PONG");
    forwarder.suspend()?;
    members.iter().try_for_each(Node::start)?;
    hold(STALL).await;
    for member in 0..3 {
        cluster.wait_node_ready(member).await?;
    }
    forwarder.resume()?;

    let reply = redis.reply().await?;
    ensure!(reply == REJECTED, "{reply}");
    expect_no_late_key(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_does_not_commit_a_transaction_that_was_running_when_it_was_suspended()
-> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions { has_own_clocks: true, ..options() }).await?;
    let leader = cluster.leader_of(0, b"late").await?;
    let mut redis = Redis::connect(&cluster.node(leader).redis_address()?).await?;

    // Find the number of scripts that keeps this machine busy for long enough.
    let mut scripts = vec!["EVAL 'for i = 1, 200000 do end' 1 late"; 4];
    loop {
        let began = Instant::now();
        redis.pipeline(&[&["MULTI"], &scripts[..], &["EXEC"]].concat()).await?;
        if began.elapsed() >= Duration::from_millis(300) {
            break;
        }
        scripts = scripts.repeat(2);
    }

    redis.pipeline(&[&["MULTI", "INCR late"], &scripts[..]].concat()).await?;
    redis.send_bytes(b"PING\r\nEXEC\r\n").await?;
    ensure!(redis.reply().await? == "+QUEUED");

    cluster.node(leader).suspend()?;
    let followers = (0..3).filter(|node| *node != leader);
    followers.map(|node| cluster.node(node)).try_for_each(Node::suspend)?;
    hold(STALL).await;
    cluster.nodes().iter().try_for_each(Node::resume)?;

    let reply = redis.whole_reply().await?;
    ensure!(reply.ends_with("the node was stalled; nothing was changed"), "{reply}");
    expect_no_late_key(&cluster).await?;
    cluster.finish()
}
