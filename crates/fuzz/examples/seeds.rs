//! Writes the fuzz targets' seed inputs to `corpus/`. The seeds come from a simulated cluster that
//! goes through membership changes, and from sample requests.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use fuzz::trio::Trio;
use fuzz::{SEPARATOR, initial_state, node_id};
use integration_tests::simulation::disk::Disk;
use integration_tests::simulation::{Profile, Setup, World};
use kvcore::cluster::{ClusterCommand, ClusterState, apply};
use kvcore::listing::KeyRange;
use kvcore::partition::EntryPayload;
use kvcore::partition::transaction::CutId;
use kvcore::transaction::reads::{KeyRequest, SnapshotRequest};
use kvcore::watch::events::EventCursor;
use kvcore::{GroupId, Level, Revision, Settings, codec};
use kvnode::rpc::messages::{PeerRequest, PeerResponse};
use kvnode::rpc::transactions::CutRetention;
use kvnode::transport::body::{append_message, append_request, append_response};
use kvnode::transport::frame::{FrameKind, Sender, append_frame};
use placement::{Epoch, PartitionId};
use raft::eraftpb::EntryType;

/// Numbers of values per seed. Short seeds mutate quickly; long seeds reach deeper states.
const VALUES: [usize; 4] = [3, 10, 30, 100];
/// Number of commands that follow the cluster state in a `view` seed.
const AFTER_STATE: usize = 8;

/// HTTP requests. `|` separates the request line and the headers, and `||` precedes the body.
const HTTP: [&str; 28] = [
    "GET /v1/kv/a%2Fb?consistency=stale HTTP/1.1|If-None-Match: \"1\", W/\"2\"",
    "GET /v1/kv64/YQ HTTP/1.1|KV-Route: direct|KV-Timeout-Ms: 100",
    "GET /v1/kv/a?wait=1s HTTP/1.1|If-None-Match: \"1\"",
    "PUT /v1/kv/a?ttl=30 HTTP/1.1|If-Match: \"1\"|Idempotency-Key: one|KV-Idempotency-Window: 60||17",
    "PUT /v1/kv/%7Buser%7D1?ttl=keep HTTP/1.1|If-None-Match: *|Content-Type: text/plain||17",
    "POST /v1/kv/a?op=incr&by=-1&ttl=0.5 HTTP/1.1||",
    "POST /v1/kv/a?op=append HTTP/1.1||more",
    "DELETE /v1/kv/a HTTP/1.1|If-Match: *",
    "HEAD /v1/locate/a HTTP/1.1",
    "GET /v1/locate64/YQ HTTP/1.1",
    "GET /v1/kv?prefix=a&after_b64=YQ&limit=2&keys_only=true&order=partition HTTP/1.1",
    "GET /v1/watch?prefix=a&values=true HTTP/1.1|Last-Event-Id: AQ",
    "GET /v1/ring?wait=1s&epoch=1 HTTP/1.1|If-None-Match: \"1\"",
    "GET /v1/admin/status HTTP/1.1|Authorization: Bearer rk_0000000000000abc_07",
    "GET /v1/admin/partitions?partition=1 HTTP/1.1",
    "GET /v1/admin/hot-keys HTTP/1.1",
    "GET /metrics HTTP/1.1|Authorization: Basic YTpi",
    "POST /v1/batch HTTP/1.1|Content-Type: application/json||{\"atomic\":true,\"ops\":[{\"op\":\"put\",\"key\":\"a\",\"value_b64\":\"YQ\",\"ttl\":\"30\",\"if_match\":\"*\"},{\"op\":\"get\",\"key_b64\":\"YQ\"},{\"op\":\"incr\",\"key\":\"a\",\"by\":2}]}",
    "POST /v1/txn HTTP/1.1|Content-Type: application/json|Idempotency-Key: two||{\"ops\":[{\"op\":\"check\",\"key\":\"z\",\"if_none_match\":\"*\"},{\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"},{\"op\":\"incr\",\"key\":\"b\"},{\"op\":\"get\",\"key\":\"c\"}]}",
    "POST /v1/txn HTTP/1.1|Content-Type: application/json||{\"ops\":[{\"op\":\"get\",\"key\":\"a\"},{\"op\":\"get\",\"key\":\"b\"},{\"op\":\"get\",\"key\":\"c\"}]}",
    "POST /v1/admin/cuts HTTP/1.1|Content-Type: application/json||{\"instant\":true,\"if_needed\":false}",
    "POST /v1/admin/cuts/release HTTP/1.1|Content-Type: application/json||{\"id\":\"0000000000000007\"}",
    "POST /v1/admin/rate-limits HTTP/1.1|Content-Type: application/json||{\"prefix\":\"z\",\"reads\":1000000}",
    "POST /v1/admin/tokens HTTP/1.1|Content-Type: application/json||{\"name\":\"app\",\"scopes\":{\"read\":[\"a\"]},\"valid_ms\":1}",
    "POST /v1/admin/plan/stage HTTP/1.1|Content-Type: application/json||{\"changes\":[{\"drain\":\"n1\"}]}",
    "POST /v1/admin/transfer HTTP/1.1|Content-Type: application/json||{\"partition\":1,\"to\":\"n1\"}",
    "POST /v1/admin/settings HTTP/1.1|Content-Type: application/json||{\"moves_per_node\":2,\"grace\":\"1m\"}",
    "POST /v1/admin/scrub HTTP/1.1|Content-Type: application/json||{}",
];

/// Redis requests. The last entry uses RESP arrays, as client libraries do; the others are inline
/// commands.
const REDIS: [&str; 14] = [
    "MULTI\nMSET a 1 b 2\nINCRBYFLOAT a 1.5e3\nMGET a b\nTIME\nDEL a b\nEXEC\nWATCH a\nDISCARD\n",
    "HSET h a 1 b \"\\xff\"\nHINCRBY h a 2\nHINCRBYFLOAT h c .5\nHSETNX h a 1\nHMGET h a z\nHDEL h a\n",
    "HMSET h a 1\nHGETALL h\nHRANDFIELD h -3 WITHVALUES\nHSCAN h 0 MATCH a*\nHSTRLEN h a\nHKEYS h\n",
    "SELECT 3\nSET {t}a 1\nCOPY {t}a {t}b DB 3 REPLACE\nRENAMENX {t}a {t}c\nKEYS *\nFLUSHDB ASYNC\n",
    "EVAL \"return {redis.call('incrby',KEYS[1],ARGV[1]),cjson.decode('[1,{}]')}\" 1 n 5\nCLUSTER SLOTS\n",
    "EVAL_RO \"#!lua flags=no-writes\\nreturn cmsgpack.pack(struct.pack('>I2',7),('a'):find('%a+'))\" 0\nSCRIPT EXISTS x\n",
    "SET a 1 EX 100 NX GET\r\nGETEX a PXAT 1800000000000\r\nAPPEND a \"\\x00b\"\r\n",
    "SETRANGE a 3 xyz\nGETRANGE a -3 -1\nSTRLEN a\nTYPE a\n",
    "SET a 1\nEXPIRE a 10 NX\nPEXPIREAT a 1 GT\nPERSIST a\nPTTL a\nEXPIRETIME a\n",
    "MSET {t}a 1 {t}b 2\nMSETNX {t}a 1 {t}c 2\nMGET {t}a b\nDEL {t}a b\nEXISTS a a\n",
    "INCR n\nDECRBY n -5\nINCRBY n 9223372036854775807\nGETDEL n\nGETSET n 'x y'\n",
    "SCAN 0 MATCH [a-c]*\\?x COUNT 10 TYPE string\nCONFIG GET *\nINFO server\n",
    "HELLO 3 AUTH u p SETNAME n\nCLIENT INFO\nCOMMAND GETKEYS MSET a 1 b 2\nRESET\n",
    "*3\r\n$3\r\nSET\r\n$1\r\na\r\n$5\r\n\r\n$1\n\r\n*1\r\n$4\r\nPING\r\n",
];

/// Sample input files. `main` also adds a certificate.
const FILES: [&str; 5] = [
    "name = \"n1\"\nclient_addr = \"127.0.0.1:7400\"\nseeds = [\"n2:7401\"]\nvalue_bytes_max = \"1MiB\"\n",
    "key,bytes,qps\na,10,0.5\n\"b,\",3,2\n",
    "10\n20\n",
    "n1=10.0.0.1:7400,n1.example,::1",
    "0000000000000abc 0707070707070707070707070707070707070707070707070707070707070707",
];

/// Sample files for `kvctl import`.
const IMPORTS: [&str; 6] = [
    "key,value,ttl\na,1,30\n\"b,\",\"two\nlines\",\n",
    "\u{feff}sep=;\r\nname;value;flags\r\na;YQ==;0\r\n",
    "{\"key\":\"a\",\"value\":\"1\",\"ttl\":30}\n{\"key_b64\":\"Yg\",\"value_b64\":\"\"}\n",
    "[{\"key\":\"a\",\"value\":\"1\",\"content_type\":\"text/plain\"}]",
    "{\"header\":{\"revision\":2},\"kvs\":[{\"key\":\"YQ==\",\"mod_revision\":2,\"value\":\"MQ==\",\"lease\":7}],\"count\":1}",
    "[{\"key\":\"a\",\"flags\":0,\"value\":\"MQ==\"}]",
];

fn main() -> io::Result<()> {
    for (number, (target, seed)) in fuzz::backups::seeds().into_iter().enumerate() {
        write(target, &number.to_string(), [seed])?;
    }

    for seed in 0..3 {
        let settings = Settings { log_truncate_bytes: u64::MAX, ..Settings::default() };
        let (profile, initial_nodes, spares, zones) = (Profile::plans(), 4, 2, 2);
        let setup =
            Setup { settings, profile, initial_nodes, spares, zones, ..Setup::of_seed(seed) };
        let mut world = World::new(Setup { partition_bits: 2, ..setup });
        world.run_and_check().expect("the simulated cluster works");
        assert_eq!(
            *world.initial_state,
            initial_state(initial_nodes, 2),
            "the commands are for that state"
        );
        write_logs(seed, &world)?;
    }
    write_messages(false)?;
    write_messages(true)?;
    write_requests()?;
    for (number, file) in FILES.into_iter().enumerate() {
        write("files", &number.to_string(), [file])?;
    }
    for (number, file) in IMPORTS.into_iter().enumerate() {
        write("imports", &number.to_string(), [file])?;
    }
    let certified = rcgen::generate_simple_self_signed(vec!["n1".to_owned()]);
    write("files", "certificate", [certified.expect("a legal name").cert.der()])?;
    for (number, request) in HTTP.into_iter().enumerate() {
        let (head, body) = request.split_once("||").unwrap_or((request, ""));
        let (line, headers) = head.split_once('|').unwrap_or((head, ""));
        let headers = headers.split('|').filter(|it| !it.is_empty());
        let mut lines = vec![line.to_owned(), "Host: localhost".to_owned()];
        lines.extend(headers.map(str::to_owned));
        lines.push(format!("Content-Length: {}\r\n\r\n{body}", body.len()));
        write("clients", &number.to_string(), [&lines.join("\r\n")])?;
    }
    for (number, requests) in REDIS.into_iter().enumerate() {
        // The first byte sets the size of the chunks that are fed to the parser.
        write("redis", &number.to_string(), [format!("@{requests}")])?;
    }
    Ok(())
}

/// Writes seeds from a cluster's Raft logs and intermediate cluster states.
fn write_logs(seed: u64, world: &World) -> io::Result<()> {
    let group0: Vec<(u64, ClusterCommand)> = log(world, GroupId::CLUSTER)
        .into_iter()
        .flat_map(|(index, data)| {
            let commands: Vec<ClusterCommand> = codec::decode(&data).expect("it was applied");
            commands.into_iter().map(move |command| (index, command))
        })
        .collect();
    let commands: Vec<_> = group0.iter().map(|(_, command)| codec::encode(command)).collect();
    for count in VALUES {
        write("group0_log", &format!("{seed}-{count}"), commands.iter().take(count))?;
    }
    let mut state = ClusterState::clone(&world.initial_state);
    for (place, (index, command)) in group0.into_iter().enumerate() {
        if place % AFTER_STATE == 0 {
            let name = format!("{seed}-{place}");
            let next = commands.iter().skip(place).take(AFTER_STATE);
            write("view", &name, [&codec::encode(&state)].into_iter().chain(next))?;
            write("ring", &name, [&state.ring.canonical_bytes()])?;
        }
        let _ = apply(&mut state, Revision(index), command);
    }
    for group in world.initial_state.groups().skip(1) {
        let entries: Vec<_> = log(world, group).into_iter().map(|(_, data)| data).collect();
        for count in VALUES {
            write("partition_log", &format!("{seed}-{group}-{count}"), entries.iter().take(count))?;
        }
    }
    Ok(())
}

/// Returns the commands in the longest log of `group` on any node.
fn log(world: &World, group: GroupId) -> Vec<(u64, Vec<u8>)> {
    let log = |disk: &Disk| {
        let entries = disk.visible().log.range((group, 0)..=(group, u64::MAX));
        let commands = entries.filter(|(_, entry)| {
            entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty()
        });
        commands.map(|((_, index), entry)| (*index, entry.data.to_vec())).collect::<Vec<_>>()
    };
    world.nodes.iter().map(|node| log(&node.disk)).max_by_key(Vec::len).unwrap_or_default()
}

/// Writes seeds from the messages that a node receives in normal operation.
fn write_messages(is_published: bool) -> io::Result<()> {
    let (mut trio, mut heard) = (Trio::new(is_published), Vec::new());
    for _ in 0..12 {
        trio.tick(&mut |from, message| {
            let mut body = Vec::new();
            append_message(&mut body, message);
            heard.push((from, body));
        });
    }
    for (number, few) in heard.chunks(6).enumerate() {
        let parts: Vec<Vec<u8>> = few
            .iter()
            .map(|(from, body)| [&[u8::from(*from == node_id(2))], &body[..]].concat())
            .collect();
        let name = format!("{is_published}-{number}");
        write(
            "members",
            &name,
            [[&[u8::from(is_published)], &parts.join(&SEPARATOR[..])[..]].concat()],
        )?;
        for (place, (_, body)) in few.iter().enumerate() {
            write("frames", &format!("{name}-{place}"), [&frame(FrameKind::Messages, body)])?;
        }
    }
    Ok(())
}

fn write_requests() -> io::Result<()> {
    let state = || Box::new(initial_state(3, 1));
    let partition = PartitionId::new(1);
    let mut partitions: Vec<PathBuf> = fs::read_dir(corpus_dir("partition_log"))?
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<_>>()?;
    partitions.sort();
    let entries = fs::read(&partitions[0])?;
    let entry = fuzz::parts(&entries).next().expect("a log has entries");
    let commands = EntryPayload::decode(entry).expect("it was applied").commands;
    let range = KeyRange {
        prefix: Bytes::from_static(b"k"),
        after: Some(Bytes::from_static(b"key")),
        keys_max: 10,
        bytes_max: 1000,
        ..KeyRange::default()
    };
    let cursor = EventCursor {
        partition,
        after: Default::default(),
        kept_since: Default::default(),
        seen: Default::default(),
    };
    let registration = state().nodes[&node_id(1)].registration.clone();
    let writes = commands.into_iter().map(|command| PeerRequest::Write { partition, command });
    let others = [
        PeerRequest::Identify,
        PeerRequest::AcceptBootstrap(state()),
        PeerRequest::Register(registration),
        PeerRequest::Cluster(ClusterCommand::Scrub { at_ms: 1 }),
        PeerRequest::ScanRange {
            partitions: vec![partition],
            range: KeyRange { before: Some(Bytes::from_static(b"kz")), reverse: true, ..range },
        },
        PeerRequest::ReadSnapshot {
            partition,
            request: SnapshotRequest {
                keys: vec![KeyRequest { key: Bytes::from_static(b"key"), with_value: true }].into(),
                bytes_max: 1000,
                ..SnapshotRequest::default()
            },
        },
        PeerRequest::TransactionStatus { partition, with_locks: true },
        PeerRequest::RetainCut { cut: CutId(7), retention: CutRetention::Release },
        PeerRequest::KeepEvents { partition, is_for_backup: false },
        PeerRequest::Events { cursors: vec![cursor], prefixes: None },
        PeerRequest::RateShares { demand: Default::default() },
    ];
    // Matches the encoding of `transport::hello::Hello`: the request channel, a node name, an
    // address, and no expected node ID.
    let hello = codec::encode(&(1_u32, "n2", "127.0.0.1:1", None::<u128>));
    let hello = frame(FrameKind::Hello, &hello);
    for (number, request) in writes.chain(others).enumerate() {
        let mut body = Vec::new();
        append_request(&mut body, 1, Duration::from_millis(100), &request);
        let request = frame(FrameKind::Requests, &body);
        write("frames", &format!("request-{number}"), [&request])?;
        write("nodes", &number.to_string(), [&hello, &request])?;
    }
    let responses = [
        PeerResponse::View { newer: Some(state()), confirmed: true },
        PeerResponse::Report(Box::default()),
        PeerResponse::SupportedLevel(4),
    ];
    for (number, response) in responses.iter().enumerate() {
        let mut body = Vec::new();
        append_response(&mut body, 1, response);
        write("frames", &format!("response-{number}"), [&frame(FrameKind::Responses, &body)])?;
    }
    Ok(())
}

fn frame(kind: FrameKind, body: &[u8]) -> Vec<u8> {
    let (epoch, level) = (Epoch::new(1), Level::NEWEST);
    let sender = Sender { cluster: None, node: node_id(1), epoch, level };
    let mut frame = Vec::new();
    append_frame(&mut frame, kind, &sender, |frame| frame.extend_from_slice(body))
        .expect("it is short");
    frame
}

fn corpus_dir(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target)
}

fn write(
    target: &str,
    name: &str,
    values: impl IntoIterator<Item = impl AsRef<[u8]>>,
) -> io::Result<()> {
    fs::create_dir_all(corpus_dir(target))?;
    let values: Vec<_> = values.into_iter().collect();
    let values: Vec<&[u8]> = values.iter().map(AsRef::as_ref).collect();
    fs::write(corpus_dir(target).join(format!("seed-{name}")), values.join(&SEPARATOR[..]))
}
