//! Compatibility with the pinned releases. Except in `from_268dc24`, these tests need neither their
//! binaries nor the git history: they read what is committed in `integration-tests/fixtures`. Never
//! edit those files to make a test pass.

mod data;
mod rust_client;
mod self_described;
mod surface;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use tempfile::TempDir;

/// Declares the tests that apply to every release.
macro_rules! release_tests {
    ($commit:literal) => {
        use super::{Release, data, surface};

        const RELEASE: Release = Release($commit);

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_cluster_in_the_middle_of_a_plan_finishes_it_without_loss() -> anyhow::Result<()>
        {
            Box::pin(data::check_upgrade(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_backup_is_verified_and_restored() -> anyhow::Result<()> {
            Box::pin(data::check_restore(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn the_data_directories_are_backed_up_offline() -> anyhow::Result<()> {
            Box::pin(data::check_offline_backup(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn an_export_is_imported() -> anyhow::Result<()> {
            Box::pin(data::check_import(RELEASE)).await
        }

        #[test]
        fn a_configuration_file_is_still_accepted() -> anyhow::Result<()> {
            surface::check_configuration_file(RELEASE)
        }
    };
}

/// Declares the tests that apply to 0.4.0 and later releases.
macro_rules! tests_since_0_4 {
    () => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn the_ring_keeps_its_balance_and_replication_factor() -> anyhow::Result<()> {
            Box::pin(data::ring::check_placement(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn every_node_still_lists_the_events() -> anyhow::Result<()> {
            Box::pin(data::history::check_history(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_backup_with_pages_is_restored() -> anyhow::Result<()> {
            Box::pin(data::targets::check_paged_backup(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn each_point_of_an_encrypted_target_is_restored() -> anyhow::Result<()> {
            Box::pin(data::targets::check_recovery_points(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn undo_plans_are_applied_and_reverted() -> anyhow::Result<()> {
            Box::pin(data::undo::check_plans(RELEASE)).await
        }
    };
}

/// Declares the tests that apply to 0.5.0 and later releases.
macro_rules! tests_since_0_5 {
    () => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn retries_find_their_hashed_idempotency_rows() -> anyhow::Result<()> {
            Box::pin(data::idempotency::check_hashed_rows(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_lagging_replica_applies_the_hash_patches_in_the_log() -> anyhow::Result<()> {
            Box::pin(data::log::check_missed_entries(RELEASE)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_repair_that_went_around_a_node_stays_in_effect() -> anyhow::Result<()> {
            Box::pin(data::repair::check_detour(RELEASE)).await
        }
    };
}

/// Release 0.1.0, with feature level 6.
mod b1dad7d {
    release_tests!("b1dad7d");
}

/// Release 0.2.0, with feature level 13.
mod v97a9986 {
    release_tests!("97a9986");
}

/// Release 0.3.0, with feature level 15.
mod f6fbd81 {
    release_tests!("f6fbd81");
}

/// Release 0.4.0, with feature level 16.
mod ba342b4 {
    release_tests!("ba342b4");
    tests_since_0_4!();
}

/// Release 0.5.0, with feature level 17.
mod v232a3e8 {
    release_tests!("232a3e8");
    tests_since_0_4!();
    tests_since_0_5!();
}

/// Release 0.6.0, with feature level 18. It is the last release, so its documented names are pinned too.
mod v268dc24 {
    release_tests!("268dc24");
    tests_since_0_4!();
    tests_since_0_5!();

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn tokens_rate_limits_and_a_quota_stay_in_effect() -> anyhow::Result<()> {
        Box::pin(data::restrictions::check_restrictions(RELEASE)).await
    }

    #[test]
    fn the_missed_entries_have_bounded_increments() -> anyhow::Result<()> {
        data::log::check_bounded_increments(RELEASE)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_rebuilt_replica_is_compared_and_serves() -> anyhow::Result<()> {
        Box::pin(data::damage::check_rebuilt(RELEASE)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn discarded_keys_stay_discarded() -> anyhow::Result<()> {
        Box::pin(data::damage::check_discard(RELEASE)).await
    }

    #[test]
    fn setting_aliases_still_exist() -> anyhow::Result<()> {
        surface::check_setting_aliases(RELEASE)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn json_output_and_metrics_still_exist() -> anyhow::Result<()> {
        Box::pin(surface::check_output(RELEASE)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn redis_commands_still_exist() -> anyhow::Result<()> {
        Box::pin(surface::check_redis_commands(RELEASE)).await
    }

    #[test]
    fn names_that_no_binary_lists_are_still_in_the_source() -> anyhow::Result<()> {
        surface::check_literals(RELEASE)
    }
}

mod from_268dc24 {
    use super::self_described;

    #[test]
    fn commands_flags_and_settings_still_exist() -> anyhow::Result<()> {
        self_described::check_command_lines("268dc24")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn routes_json_fields_and_error_codes_still_exist() -> anyhow::Result<()> {
        Box::pin(self_described::check_api("268dc24")).await
    }
}

/// A pinned release, identified by its commit.
#[derive(Clone, Copy)]
struct Release(&'static str);

impl Release {
    /// Returns the path of one of the release's fixtures.
    fn fixture(self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(self.0).join(name)
    }

    /// Unpacks the archive that `scripts/fixtures` wrote.
    fn unpack(self) -> anyhow::Result<TempDir> {
        unpack(&self.fixture("data.tar.xz"))
    }
}

/// Unpacks an archive into a temporary directory.
fn unpack(archive: &Path) -> anyhow::Result<TempDir> {
    let directory = tempfile::Builder::new().prefix("ringkv-fixture-").tempdir()?;
    let mut tar = Command::new("tar");
    tar.arg("-xJf").arg(archive).arg("-C").arg(directory.path());
    let output = tar.output().context("cannot run tar")?;
    ensure!(output.status.success(), "{tar:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(directory)
}
