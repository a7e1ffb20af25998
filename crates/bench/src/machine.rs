//! Describes the machine and measures resource usage through `/proc`, and probes the disk's speed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The unit of CPU times in `/proc` (`USER_HZ`), which is 100 on all common Linux architectures.
const TICKS_PER_SECOND: u64 = 100;
/// Number of fsyncs per measurement.
const PROBE_SYNCS: usize = 200;
/// Size of the file used to measure the disk's write speed.
const PROBE_MEBIBYTES: usize = 256;

/// The machine that ran the benchmark.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Machine {
    /// Number of CPUs available to this process.
    pub cores: usize,
    /// The CPU model, if the kernel reports it.
    pub processor: Option<String>,
    pub memory_bytes: u64,
    /// File system and device of the data directory.
    pub disk: String,
    /// Kernel release.
    pub kernel: String,
    /// Name of the Linux distribution.
    pub distribution: Option<String>,
}

impl Machine {
    /// Describes this machine and the disk that holds `dir`.
    pub fn detect(dir: &Path) -> io::Result<Self> {
        let field = |path, name| {
            let text: String = fs::read_to_string(path)?;
            Ok::<_, io::Error>(value_of(&text, name).map(str::to_owned))
        };
        let memory = field("/proc/meminfo", "MemTotal:")?.unwrap_or_default();
        Ok(Self {
            cores: std::thread::available_parallelism()?.get(),
            processor: field("/proc/cpuinfo", "model name")?
                .map(|model| model.trim_start_matches(':').trim().to_owned()),
            memory_bytes: kibibytes(&memory) << 10,
            disk: disk_of(&fs::read_to_string("/proc/mounts")?, &fs::canonicalize(dir)?),
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease")?.trim().to_owned(),
            distribution: field("/etc/os-release", "PRETTY_NAME=")
                .ok()
                .flatten()
                .map(|name| name.trim_matches('"').to_owned()),
        })
    }
}

/// Returns the trimmed remainder of the first line that starts with `name`.
fn value_of<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

fn kibibytes(text: &str) -> u64 {
    text.split_whitespace().next().and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Returns the file system and device of the innermost mount that contains `dir`.
fn disk_of(mounts: &str, dir: &Path) -> String {
    let mounts = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let (device, point, kind) = (words.next()?, words.next()?, words.next()?);
        dir.starts_with(point).then_some((point.len(), format!("{kind} on {device}")))
    });
    mounts.max_by_key(|(length, _)| *length).map_or_else(|| "unknown".to_owned(), |(_, disk)| disk)
}

/// Returns the CPU time of all child processes that have exited and been waited for.
pub fn children_cpu_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // `cutime` and `cstime` are fields 16 and 17, and the name ends field 2.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: u64 = fields.skip(13).take(2).filter_map(|it| it.parse::<u64>().ok()).sum();
    Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND)
}

/// The resource usage of processes. The counters are cumulative since process start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu_time: Duration,
    /// Bytes written to disk (`write_bytes`).
    pub written_bytes: u64,
    /// Bytes passed to `write` calls (`wchar`). Bytes passed to `send` are not included.
    pub write_call_bytes: u64,
    /// Bytes returned by `read` calls (`rchar`), from the disk or from the page cache.
    pub read_call_bytes: u64,
    /// Current resident memory (`VmRSS`).
    pub resident_bytes: u64,
}

impl Usage {
    /// Sums the usage of `processes`, skipping any that have exited.
    pub fn of(processes: impl IntoIterator<Item = u32>) -> Self {
        let mut sum = Self::default();
        for process in processes {
            let read = |file| fs::read_to_string(format!("/proc/{process}/{file}"));
            let (Ok(stat), Ok(io), Ok(status)) = (read("stat"), read("io"), read("status")) else {
                continue;
            };
            sum.cpu_time += parse_cpu_time(&stat).unwrap_or_default();
            let bytes = |name| value_of(&io, name).and_then(|it| it.parse().ok()).unwrap_or(0);
            sum.written_bytes += bytes("write_bytes:");
            sum.write_call_bytes += bytes("wchar:");
            sum.read_call_bytes += bytes("rchar:");
            sum.resident_bytes += value_of(&status, "VmRSS:").map_or(0, kibibytes) << 10;
        }
        sum
    }
}

/// Returns the CPU time of each thread of `process` whose name starts with `name`, keyed by the
/// thread's `/proc` directory.
pub fn thread_times(process: u32, name: &str) -> BTreeMap<PathBuf, Duration> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let time = |thread: PathBuf| {
        let stat = fs::read_to_string(thread.join("stat")).ok()?;
        stat.split_once('(')?.1.starts_with(name).then_some((thread, parse_cpu_time(&stat)?))
    };
    threads.filter_map(|thread| time(thread.path())).collect()
}

/// Returns the machine's busy CPU time since boot, including steal time.
pub fn busy_cpu_time() -> Duration {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    parse_busy_time(&stat).unwrap_or_default()
}

/// Sums the first line of `/proc/stat`, except idle, iowait and the guest fields, which user time
/// already includes.
fn parse_busy_time(stat: &str) -> Option<Duration> {
    let fields = value_of(stat, "cpu ")?.split_whitespace().take(8).enumerate();
    let fields = fields.filter(|(index, _)| !matches!(index, 3 | 4));
    let ticks = fields.map(|(_, ticks)| ticks.parse::<u64>()).sum::<Result<u64, _>>().ok()?;
    Some(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// Sums utime, stime, cutime and cstime from `/proc/PID/stat`. This includes child processes, such
/// as Redis's AOF rewrite.
fn parse_cpu_time(stat: &str) -> Option<Duration> {
    // The process name, which precedes the fields, may contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(") ")?;
    let ticks = fields.split(' ').skip(11).take(4).map(str::parse::<u64>);
    let ticks = ticks.sum::<Result<u64, _>>().ok()?;
    Some(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// The latency of syncing a 4 KiB write, in milliseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SyncTime {
    pub p50: f64,
    pub p99: f64,
}

impl SyncTime {
    /// Measures the sync latency of the disk that holds `dir`.
    pub fn measure(dir: &Path) -> io::Result<Self> {
        let path = dir.join("sync-probe");
        let mut file = File::create(&path)?;
        let mut times = Vec::with_capacity(PROBE_SYNCS);
        for _ in 0..PROBE_SYNCS {
            file.write_all(&[b'x'; 4096])?;
            let started = Instant::now();
            file.sync_data()?;
            times.push(started.elapsed().as_secs_f64() * 1e3);
        }
        fs::remove_file(path)?;
        times.sort_by(f64::total_cmp);
        Ok(Self { p50: times[PROBE_SYNCS / 2], p99: times[PROBE_SYNCS * 99 / 100] })
    }
}

/// Measures the sequential write speed in `dir` in bytes per second, including the final sync.
pub fn disk_speed(dir: &Path) -> io::Result<f64> {
    let path = dir.join("speed-probe");
    let (mut file, chunk) = (File::create(&path)?, vec![b'x'; 1 << 20]);
    let started = Instant::now();
    for _ in 0..PROBE_MEBIBYTES {
        file.write_all(&chunk)?;
    }
    file.sync_data()?;
    let speed = (PROBE_MEBIBYTES << 20) as f64 / started.elapsed().as_secs_f64();
    fs::remove_file(path)?;
    Ok(speed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_after_any_process_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194304 9 8 7 6 150 25 5 0 20 0 3 0 99 1 2";
        assert_eq!(parse_cpu_time(stat), Some(Duration::from_millis(1800)));
        assert_eq!(parse_cpu_time("7 (a"), None);
    }

    #[test]
    fn busy_time_excludes_idle_and_iowait() {
        let stat = "cpu  100 20 30 9000 700 4 5 6 50 0\ncpu0 1 2 3 4 5 6 7 8 0 0\n";
        assert_eq!(parse_busy_time(stat), Some(Duration::from_millis(1650)));
        assert_eq!(parse_busy_time(""), None);
    }

    #[test]
    fn a_directory_belongs_to_the_innermost_mount() {
        let mounts = "/dev/a / ext4 rw 0 0\ntmpfs /tmp tmpfs rw 0 0\n/dev/b /tmp/data xfs rw 0 0\n";
        assert_eq!(disk_of(mounts, Path::new("/var/tmp/x")), "ext4 on /dev/a");
        assert_eq!(disk_of(mounts, Path::new("/tmp/x")), "tmpfs on tmpfs");
        assert_eq!(disk_of(mounts, Path::new("/tmp/data/x")), "xfs on /dev/b");
    }
}
