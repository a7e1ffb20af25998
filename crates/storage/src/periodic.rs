//! The threads that advance the synced marks, and probe the store and the disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

use super::database::Database;
use super::disk_full::Outage;

/// Each update of the marks costs two syncs.
const INTERVAL: Duration = Duration::from_secs(1);

/// Stops its thread when it is dropped.
pub(super) struct PeriodicThread {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl PeriodicThread {
    pub fn marking(database: Database) -> io::Result<Self> {
        let mut outage = Outage::default();
        Self::spawn("sync-mark", move || {
            outage.probe(&database);
            database.sync_and_mark();
        })
    }

    /// Measures reads even if no client read reaches the disk. The thread does nothing else, because other work could
    /// hang unmeasured.
    pub fn probing_reads(database: Database) -> io::Result<Self> {
        let store = database.inner.directory.store();
        let mut files = Vec::new();
        Self::spawn("read-probe", move || {
            // Only the reads of data decide whether the data is damaged.
            let _ = database.meters().reads.time(|| read_next(&store, &mut files));
        })
    }

    fn spawn(name: &str, mut step: impl FnMut() + Send + 'static) -> io::Result<Self> {
        let (stop, stopped) = bounded(0);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                step();
            }
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for PeriodicThread {
    fn drop(&mut self) {
        self.stop.take();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a periodic thread of the store panicked");
        }
    }
}

/// Reads a small file from the disk itself, and a byte of the next table file.
fn read_next(store: &Path, tables: &mut Vec<PathBuf>) -> io::Result<()> {
    let small = File::open(store.join("CURRENT"))?;
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&small, 0, None, rustix::fs::Advice::DontNeed)?;
    small.read_at(&mut [0], 0)?;
    if tables.is_empty() {
        let files = fs::read_dir(store)?.flatten().map(|it| it.path());
        tables.extend(files.filter(|it| it.extension().is_some_and(|it| it == "sst")));
    }
    // Compactions may have deleted some.
    let table = std::iter::from_fn(|| tables.pop()).find_map(|it| File::open(it).ok());
    table.map_or(Ok(()), |it| it.read_exact_at(&mut [0], 0))
}
