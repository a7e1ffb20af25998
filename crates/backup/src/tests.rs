//! Locks in a real directory. The process tests cover whole commands.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kvapi::ErrorKind;
use tempfile::TempDir;

use crate::lock::{Lock, LockKind};
use crate::{Observer, Target};

#[derive(Debug)]
struct Silent;

impl Observer for Silent {
    fn note(&self, _: &str) {}

    fn start(&self, _: usize, _: &'static str) -> crate::Counter {
        Box::new(drop)
    }
}

async fn target() -> (TempDir, Target, Arc<dyn Observer>) {
    let directory = tempfile::tempdir().unwrap();
    let target = Target::open(directory.path(), None).await.unwrap();
    (directory, target, Arc::new(Silent))
}

fn set_lock_times(directory: &TempDir, time: SystemTime) {
    for entry in std::fs::read_dir(directory.path().join("running")).unwrap() {
        std::fs::File::open(entry.unwrap().path()).unwrap().set_modified(time).unwrap();
    }
}

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_lock_blocks_a_prune_until_its_file_is_old_whatever_it_contains() {
    for contents in [
        "{",
        r#"{"work":"create","began_ms":0,"seen_ms":0}"#,
        r#"{"work":"prune","began_ms":0,"seen_ms":99999999999999}"#,
    ] {
        let (directory, target, observer) = target().await;
        target.write("running/20260101T000000Z-0123abcd", contents.into()).await.unwrap();
        let lock = Lock::new(&target, LockKind::Prune, &observer);
        assert_eq!(lock.acquire(Duration::ZERO).await.unwrap_err().kind, ErrorKind::Conflict);
        set_lock_times(&directory, SystemTime::now() - HOUR);
        lock.acquire(Duration::ZERO).await.unwrap();
    }
}

#[tokio::test]
async fn a_prune_deletes_nothing_after_its_lock_was_deleted_or_renewed_too_late() {
    for modified in [SystemTime::now() - HOUR, SystemTime::now() + HOUR] {
        let (directory, target, observer) = target().await;
        let [prune, create] =
            [LockKind::Prune, LockKind::Create].map(|it| Lock::new(&target, it, &observer));
        prune.acquire(Duration::ZERO).await.unwrap();
        set_lock_times(&directory, modified);
        assert_eq!(create.acquire(Duration::ZERO).await.is_ok(), modified < SystemTime::now());
        target.write("chunk", "".into()).await.unwrap();
        assert_eq!(
            prune.delete_while_held(vec!["chunk".to_owned()]).await.unwrap_err().kind,
            ErrorKind::Conflict
        );
        assert!(directory.path().join("chunk").exists());
    }
}
