//! Detects the resources available to this process: memory, CPUs and file descriptors.
//!
//! The memory limit is read here rather than with `sysinfo`, which does not see `memory.high`, nor
//! a cgroup v1 limit above a container's mount, and reports no limit at all if one cgroup on the
//! path has no memory controller.

use std::fmt;
use std::path::{Path, PathBuf};

use rustix::process::{Resource, getrlimit};

/// Memory assumed if it cannot be detected, as on all systems other than Linux.
const MEMORY_BYTES_ASSUMED: u64 = 4 << 30;

/// The resources that this process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    /// Bytes of memory, including the page cache.
    pub memory_bytes: u64,
    pub memory_source: MemorySource,
    /// Number of CPUs, within the affinity mask and the cgroup's quota.
    pub cpus: usize,
    /// Limit on open file descriptors.
    pub descriptors: u64,
}

/// The source of a process's memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemorySource {
    /// The machine's physical memory.
    Physical,
    /// The process's cgroup, or one of its ancestors.
    Cgroup,
    /// Detection failed, so the limit is assumed.
    Assumed,
}

impl fmt::Display for MemorySource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Physical => "physical",
            Self::Cgroup => "cgroup",
            Self::Assumed => "assumed",
        })
    }
}

impl Machine {
    /// Reads the current limits of this process.
    #[must_use]
    pub fn detect() -> Self {
        // Mount points need not be UTF-8, and an invalid one must not hide the others.
        let read = |path: &Path| Some(String::from_utf8_lossy(&std::fs::read(path).ok()?).into());
        let (memory_bytes, memory_source) = memory(&read);
        Self {
            memory_bytes,
            memory_source,
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            descriptors: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        }
    }
}

/// Returns whether a directory's files are kept in memory. They then count toward a container's memory
/// limit, and are lost when the machine restarts.
#[must_use]
pub fn is_in_memory(directory: &Path) -> bool {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    const RAMFS_MAGIC: u64 = 0x8584_58f6;

    let status = rustix::fs::statfs(directory);
    status.is_ok_and(|status| matches!(status.f_type as u64, TMPFS_MAGIC | RAMFS_MAGIC))
}

/// Reads a file; `None` if that fails.
type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Returns the lower of the physical memory and the cgroup limit.
fn memory(read: Read<'_>) -> (u64, MemorySource) {
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| field(&text, "MemTotal:"));
    let (bytes, source) = match physical {
        Some(kibibytes) => (kibibytes.saturating_mul(1024), MemorySource::Physical),
        None => (MEMORY_BYTES_ASSUMED, MemorySource::Assumed),
    };
    // cgroup v1 reports "no limit" as a huge number.
    match cgroup_limit(read) {
        Some(limit) if limit < bytes => (limit, MemorySource::Cgroup),
        Some(_) | None => (bytes, source),
    }
}

/// Returns the lowest memory limit of the process's cgroup and its ancestors, in any mounted
/// hierarchy.
fn cgroup_limit(read: Read<'_>) -> Option<u64> {
    let memberships = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let limits = mounts.lines().filter_map(Mount::parse).filter_map(|mount| {
        let own = mount.directory_of(mount.version.own_cgroup(&memberships)?);
        let visible = own.ancestors().take_while(|directory| directory.starts_with(&mount.point));
        visible.filter_map(|directory| mount.version.limit(directory, read)).min()
    });
    limits.min()
}

#[derive(Clone, Copy, Debug)]
enum CgroupVersion {
    One,
    Two,
}

impl CgroupVersion {
    /// Finds the path of the process's cgroup in lines of the form `id:controllers:path`.
    fn own_cgroup(self, memberships: &str) -> Option<&Path> {
        memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let is_wanted = match self {
                Self::One => has_memory_controller(controllers),
                Self::Two => controllers.is_empty(),
            };
            is_wanted.then_some(Path::new(path))
        })
    }

    /// Returns the memory limit of one cgroup, if it has a limit.
    fn limit(self, directory: &Path, read: Read<'_>) -> Option<u64> {
        let number = |name: &str| read(&directory.join(name))?.trim().parse::<u64>().ok();
        let limits = match self {
            Self::One => {
                // This includes the ancestors that a container cannot see.
                let statistics = read(&directory.join("memory.stat"));
                let inherited = statistics.and_then(|it| field(&it, "hierarchical_memory_limit"));
                [number("memory.limit_in_bytes"), inherited]
            }
            // Above `memory.high` the kernel throttles the process, heartbeats included.
            Self::Two => [number("memory.max"), number("memory.high")],
        };
        limits.into_iter().flatten().min()
    }
}

/// A mounted cgroup hierarchy that may limit memory.
#[derive(Debug)]
struct Mount {
    version: CgroupVersion,
    /// The cgroup that appears at the mount point.
    root: PathBuf,
    point: PathBuf,
}

impl Mount {
    /// Parses a line of `mountinfo`, as described in proc(5).
    fn parse(line: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut file_system = file_system.split(' ');
        let version = match (file_system.next()?, file_system.nth(1)?) {
            ("cgroup2", _) => CgroupVersion::Two,
            ("cgroup", options) if has_memory_controller(options) => CgroupVersion::One,
            _ => return None,
        };
        // systemd writes backslashes into the names of cgroups.
        let unescape = |path: &str| path.replace("\\040", " ").replace("\\134", "\\").into();
        let mut paths = mount.split(' ').skip(3).map(unescape);
        Some(Self { version, root: paths.next()?, point: paths.next()? })
    }

    /// Returns the directory of a cgroup. In a container the cgroup's path may be the host's, which
    /// is not mounted: the container's own cgroup is then at the mount point.
    fn directory_of(&self, cgroup: &Path) -> PathBuf {
        match cgroup.strip_prefix(&self.root) {
            Ok(relative) if !relative.starts_with("..") => self.point.join(relative),
            Ok(_) | Err(_) => self.point.clone(),
        }
    }
}

fn has_memory_controller(list: &str) -> bool {
    list.split(',').any(|name| name == "memory")
}

/// Parses the number that follows `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next()? == name { words.next()?.parse().ok() } else { None }
    })
}

#[cfg(test)]
mod tests;
