//! A memory cgroup for each node, with cgroups v1 or v2.
//!
//! The cgroups are children of this process's own cgroup, so its limits still apply. They are
//! removed on drop, which must come after the nodes have exited.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tempfile::TempDir;

/// The child that this process moves to under v2, where a cgroup with processes cannot limit its
/// children.
const RUNNER: &str = "runner";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

/// The cgroups of one run.
pub struct Cgroups {
    version: Version,
    /// The cgroup that this process started in.
    parent: PathBuf,
    created: Vec<PathBuf>,
    /// Whether this process has moved to [`RUNNER`].
    has_moved: bool,
    /// Holds the launcher script.
    directory: TempDir,
}

impl Cgroups {
    /// Creates a cgroup with this limit and no swap for each node.
    pub fn create(nodes: &[&str], limit_bytes: u64) -> Result<Self> {
        let (own, mounts) =
            (fs::read_to_string("/proc/self/cgroup")?, fs::read_to_string("/proc/self/mountinfo")?);
        let (version, parent) = locate(&own, &mounts).context("no memory cgroup is mounted")?;
        let directory = tempfile::Builder::new().prefix("ringkv-launcher-").tempdir()?;
        let mut cgroups =
            Self { version, parent, created: Vec::new(), has_moved: false, directory };
        let (limit, swap) = match version {
            Version::V1 => ("memory.limit_in_bytes", "memory.swappiness"),
            Version::V2 => {
                cgroups.enable_controller().context(
                    "cannot enable the memory controller; start this binary alone in a delegated cgroup, for example \
                     with `systemd-run --scope -p Delegate=yes`",
                )?;
                ("memory.max", "memory.swap.max")
            }
        };
        for node in nodes {
            let path = cgroups.add(node)?;
            write(&path.join(limit), &limit_bytes.to_string())?;
            // A kernel without swap accounting lacks the file.
            let _ = write(&path.join(swap), "0");
        }
        Ok(cgroups)
    }

    /// Writes a script that enters the cgroup named by its `--name` argument and then executes
    /// `kvnode`. The node has to be in its cgroup from the start, because it derives its defaults
    /// from the limit.
    pub fn launcher(&self, kvnode: &Path) -> Result<PathBuf> {
        let quote =
            |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
        let script = format!(
            r#"#!/bin/sh
set -e
for argument; do
  if [ "$previous" = --name ]; then name=$argument; fi
  previous=$argument
done
echo $$ > {}"$name/cgroup.procs"
# The node shares its cgroup with no other node.
unset KVNODE_NODES_PER_MACHINE
exec {} "$@"
"#,
            quote(&self.path("")),
            quote(kvnode),
        );
        let path = self.directory.path().join("kvnode");
        write(&path, &script)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        Ok(path)
    }

    /// Returns the number of OOM kills in a node's cgroup.
    pub fn oom_kills(&self, node: &str) -> Option<u64> {
        let file = match self.version {
            Version::V1 => "memory.oom_control",
            Version::V2 => "memory.events",
        };
        let text = fs::read_to_string(self.path(node).join(file)).ok()?;
        text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
    }

    fn enable_controller(&mut self) -> Result<()> {
        let control = self.parent.join("cgroup.subtree_control");
        if fs::read_to_string(&control)?.split_whitespace().any(|name| name == "memory") {
            return Ok(());
        }
        write(&self.add(RUNNER)?.join("cgroup.procs"), &std::process::id().to_string())?;
        self.has_moved = true;
        write(&control, "+memory")
    }

    fn add(&mut self, name: &str) -> Result<PathBuf> {
        let path = self.path(name);
        fs::create_dir(&path)
            .with_context(|| format!("cannot create the cgroup {}; run as root", path.display()))?;
        self.created.push(path.clone());
        Ok(path)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.parent.join(format!("ringkv-{}-{name}", std::process::id()))
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        if self.has_moved {
            // If either fails, the removal below reports the cgroup.
            let _ = write(&self.parent.join("cgroup.subtree_control"), "-memory");
            let _ = write(&self.parent.join("cgroup.procs"), &std::process::id().to_string());
        }
        for path in &self.created {
            if let Err(error) = fs::remove_dir(path) {
                eprintln!("cannot remove the cgroup {}: {error}", path.display());
            }
        }
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Finds the directory of a process's memory cgroup from its `cgroup` and `mountinfo` files. If
/// both versions are mounted, the controller belongs to v1 if v1 lists it.
fn locate(own: &str, mounts: &str) -> Option<(Version, PathBuf)> {
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let entries = || own.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (version, path) = match entries().find(|(controllers, _)| has_memory(controllers)) {
        Some((_, path)) => (Version::V1, path),
        None => (Version::V2, entries().find(|(controllers, _)| controllers.is_empty())?.1),
    };
    mounts.lines().find_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let is_wanted = match version {
            Version::V1 => {
                file_system.starts_with("cgroup ") && has_memory(file_system.rsplit(' ').next()?)
            }
            Version::V2 => file_system.starts_with("cgroup2 "),
        };
        // In a container, the mount may show only a subtree.
        let mut fields = mount.split(' ').skip(3);
        let (root, point) = (fields.next()?, fields.next()?);
        let below = Path::new(path).strip_prefix(root).ok()?;
        is_wanted.then(|| (version, Path::new(point).join(below)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_cgroup_is_found_under_both_versions_and_in_a_container() {
        let v2 = "30 24 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw\n";
        let hybrid = "31 24 0:26 / /cg/unified rw - cgroup2 cgroup2 rw\n\
                      32 24 0:27 /box /cg/cpu rw - cgroup cgroup rw,cpu\n\
                      33 24 0:28 /box /cg/memory rw - cgroup cgroup rw,memory\n";
        assert_eq!(locate("0::/a/b\n", v2), Some((Version::V2, "/sys/fs/cgroup/a/b".into())));
        let own = "4:memory:/box/job\n1:cpu:/box\n0::/\n";
        assert_eq!(locate(own, hybrid), Some((Version::V1, "/cg/memory/job".into())));
        assert_eq!(locate(own, v2), None);
    }
}
