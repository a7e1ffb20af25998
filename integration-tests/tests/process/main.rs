//! Tests with real processes on loopback, one file per topic.
//!
//! Each test starts its own cluster, with its own ports and directory, so tests run concurrently. `.config/nextest.toml` lists the tests that must run alone.
//!
//! ```text
//! make processes
//! ```
//!
//! Randomized tests print their seed, and `RINGKV_SEED=N` repeats their schedule. `KVNODE` and `KVNODE_FAULTS` override the binaries of the test build. `NEXTEST_SUCCESS_OUTPUT=immediate` shows the measurements. The logs of a failed test are kept, and with `RINGKV_KEEP_DATA=1` so is its data.

mod advised;
mod any_node;
mod backed_up;
mod busy_drain;
mod clock;
mod compacted;
mod counted;
mod damaged_copies;
mod deletions;
mod disk_errors;
mod disk_stall;
mod documented;
mod emptied;
mod every_call;
mod expiring;
mod formats;
mod full_disk;
mod garbage;
mod greedy_clients;
mod hanging;
mod histories;
mod hot_keys;
mod identities;
mod imported;
mod isolation;
mod kill_matrix;
mod larger_than_memory;
mod leader_killed;
mod leaving;
mod linearizable;
mod listed;
mod logs;
mod mirrored;
mod offline_backup;
mod one_zone;
mod outage;
mod page;
mod pinned;
mod power_off;
mod proxied;
mod races;
mod rate_limits;
mod read_only;
mod reclaimed;
mod recovered;
mod redis;
mod redis_pipelines;
mod redis_transactions;
mod released;
mod repaired;
mod replaced;
mod requests;
mod restarts;
mod restored_plans;
mod returning;
mod rivals;
mod saturation;
mod scaling;
mod scrubbed;
mod secured;
mod shards;
mod small_disks;
mod staleness;
mod starting;
mod status;
mod surroundings;
mod timing;
mod uninitialised;
mod upgrade;
mod watch_isolation;
mod watched;
mod wiped;
