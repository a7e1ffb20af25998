//! The disk shim of [`test_faults::shim`]. Its test is here, because it needs [`crate::wait`].

pub use test_faults::shim::{Calls, Fault, Shim, Syncs};

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;
    use std::time::Duration;

    use anyhow::Context;

    use super::*;
    use crate::wait::wait_for;

    /// Spawns a process that calls `fdatasync` and `fsync` once each, through libc.
    fn spawn_syncing_process(
        shim: &Shim,
        name: &str,
        file: &Path,
    ) -> anyhow::Result<std::process::Child> {
        let script = "import os, sys; f = open(sys.argv[1], 'wb'); f.write(b'x'); f.flush(); \
                      os.fdatasync(f.fileno()); os.fsync(f.fileno())";
        let child = Command::new("python3")
            .args(["-c", script])
            .arg(file)
            .envs(shim.environment(name)?)
            .spawn();
        child.context("python3 is needed")
    }

    #[test]
    fn only_the_unreadable_range_of_one_file_fails() -> anyhow::Result<()> {
        let shim = Shim::build()?;
        let environment = shim.environment("reader")?;
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("file");
        let is_readable = |block: u64| -> anyhow::Result<bool> {
            let mut dd = Command::new("dd");
            dd.arg(format!("if={}", path.display())).arg(format!("skip={block}"));
            dd.args(["bs=4", "count=1"]).envs(environment.clone());
            Ok(dd.output()?.status.success())
        };

        std::fs::write(&path, "0123456789ab")?;
        let file = std::fs::File::open(&path)?;
        shim.make_unreadable("reader", &file, 4..8)?;
        assert_eq!([is_readable(0)?, is_readable(1)?, is_readable(2)?], [true, false, true]);

        std::fs::remove_file(&path)?;
        std::fs::write(&path, "0123456789ab")?;
        assert!(is_readable(1)?);
        Ok(())
    }

    #[tokio::test]
    async fn syncs_are_counted_and_held() -> anyhow::Result<()> {
        let shim = Shim::build()?;
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("synced");
        let mut free = spawn_syncing_process(&shim, "free", &file)?;
        assert!(free.wait()?.success());
        let expected = Syncs { fdatasyncs: 1, fsyncs: 1, ranges: 0 };
        assert_eq!(shim.syncs("free")?, expected);

        shim.environment("held")?;
        shim.hold("held", true)?;
        let mut held = spawn_syncing_process(&shim, "held", &file)?;
        wait_for("a held sync", Duration::from_secs(10), async || {
            match shim.held("held").map_err(|error| error.to_string())? {
                1 => Ok(()),
                other => Err(format!("{other} are held")),
            }
        })
        .await?;
        assert!(held.try_wait()?.is_none(), "the process continued although its sync is held");
        shim.hold("held", false)?;
        assert!(held.wait()?.success());
        assert_eq!(shim.syncs("held")?, expected);
        Ok(())
    }
}
