//! The thread that makes writes durable.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use kvcore::{Generation, Shards, SyncId};

use super::support::*;
use crate::{StorageError, SyncThread};

const DEADLINE: Duration = Duration::from_secs(10);

#[test]
fn what_was_written_before_a_reported_sync_survives_a_crash() {
    let mut fixture = Fixture::with_replica(1);
    let (report, reported) = mpsc::channel();
    let thread = SyncThread::spawn(fixture.database.clone(), Shards::ONE, move |sync| {
        report.send(sync).unwrap()
    })
    .unwrap();
    for number in 1..=50_u64 {
        fixture.put(1, &number.to_be_bytes(), record(number, b"v"));
        thread.request(SyncId(number));
    }
    let mut highest = SyncId(0);
    while highest < SyncId(50) {
        let next = reported.recv_timeout(DEADLINE).unwrap();
        assert!(next > highest, "reports only go up");
        highest = next;
    }
    let watch = thread.watch();
    assert!(watch.take_longest() > Duration::ZERO);
    assert_eq!(watch.take_longest(), Duration::ZERO, "all are complete");
    let (database, _) = open(fixture.crash().path());
    for number in 1..=50_u64 {
        let found = database.get(PARTITION, Generation(1), &number.to_be_bytes()).unwrap();
        assert_eq!(found, Some(record(number, b"v")));
    }
}

#[test]
fn waiting_requests_share_one_sync_and_writes_do_not_wait_for_it() {
    let mut fixture = Fixture::with_replica(1);
    let (started_tx, started_rx) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let (report, reported) = mpsc::channel();
    let thread = SyncThread::spawn_with(
        Shards::ONE,
        move || {
            started_tx.send(()).unwrap();
            // The timeout keeps a failing test from waiting for this thread forever.
            released.recv_timeout(DEADLINE).unwrap();
            Ok(())
        },
        move |sync| report.send(sync).unwrap(),
    )
    .unwrap();
    thread.request(SyncId(1));
    started_rx.recv_timeout(DEADLINE).unwrap();
    for number in 2..=9 {
        fixture.put(1, b"k", record(number, b"v"));
        thread.request(SyncId(number));
    }
    let requested_at = Instant::now();
    release.send(()).unwrap();
    assert_eq!(reported.recv_timeout(DEADLINE).unwrap(), SyncId(1));
    started_rx.recv_timeout(DEADLINE).unwrap();
    // Discards the duration of the first sync.
    let _first = thread.watch().take_longest();
    let waited = requested_at.elapsed();
    assert!(thread.watch().take_longest() >= waited, "a sync is timed from its request");
    release.send(()).unwrap();
    assert_eq!(reported.recv_timeout(DEADLINE).unwrap(), SyncId(9));
    assert!(started_rx.try_recv().is_err(), "eight requests made one sync");
}

#[test]
fn shards_share_a_sync_and_each_is_notified_of_its_own_requests() {
    let (started_tx, started_rx) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let (report, reported) = mpsc::channel();
    let sync = move || {
        started_tx.send(()).unwrap();
        released.recv_timeout(DEADLINE).unwrap();
        Ok(())
    };
    let report = move |sync: SyncId| report.send(sync.get()).unwrap();
    let thread = SyncThread::spawn_with(Shards::try_from(3).unwrap(), sync, report).unwrap();
    thread.request(SyncId(300));
    started_rx.recv_timeout(DEADLINE).unwrap();
    // Two requests from the second shard and one from the third, after the sync has started.
    [4, 5, 7].into_iter().for_each(|sync| thread.request(SyncId(sync)));
    release.send(()).unwrap();
    started_rx.recv_timeout(DEADLINE).unwrap();
    assert_eq!(reported.try_iter().collect::<Vec<_>>(), [300]);
    release.send(()).unwrap();
    drop(thread);
    assert_eq!((reported.iter().collect::<Vec<_>>(), started_rx.iter().count()), (vec![7, 5], 0));
}

#[test]
fn dropping_the_thread_completes_pending_requests() {
    let fixture = Fixture::new();
    let (report, reported) = mpsc::channel();
    let thread = SyncThread::spawn(fixture.database.clone(), Shards::ONE, move |sync| {
        report.send(sync).unwrap()
    })
    .unwrap();
    thread.request(SyncId(7));
    drop(thread);
    assert_eq!(reported.iter().last(), Some(SyncId(7)));
}

/// Set in the child process, whose sync fails.
const CHILD: &str = "RINGKV_TEST_FAILING_SYNC";

#[test]
fn a_failed_sync_ends_the_process_with_a_reason() {
    if std::env::var_os(CHILD).is_some() {
        let thread = SyncThread::spawn_with(
            Shards::ONE,
            || {
                // Obtain a real RocksDB error by opening a missing path.
                let missing = std::path::Path::new("/nonexistent/ringkv");
                let error = rocksdb::DB::open(&rocksdb::Options::default(), missing).unwrap_err();
                Err(StorageError::engine("syncing the write-ahead log")(error))
            },
            |_| println!("reported as durable"),
        )
        .unwrap();
        thread.request(SyncId(1));
        drop(thread);
        println!("went on");
        return;
    }
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::sync::a_failed_sync_ends_the_process_with_a_reason"])
        .args(["--nocapture", "--test-threads=1"])
        .env(CHILD, "1")
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(crate::EXIT_STORE_FAILED));
    assert!(stderr.contains("syncing the write-ahead log"), "{stderr}");
    assert!(!stdout.contains("reported") && !stdout.contains("went on"), "{stdout}");
}
