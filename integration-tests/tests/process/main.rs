//! Stories about real processes on loopback, one file each.
//!
//! Each starts a cluster of its own, on ports and in a directory of its own, so several run at a time.
//! `.config/nextest.toml` lists those that must run alone.
//!
//! ```text
//! make processes
//! ```
//!
//! `RINGKV_SEED=N` repeats the plan of the runs that draw random numbers; they print it. `KVNODE` and
//! `KVNODE_FAULTS` name other binaries than the test build's. `NEXTEST_SUCCESS_OUTPUT=immediate` shows what was
//! measured. The logs of a story that fails are kept, and with `RINGKV_KEEP_DATA=1` its data as well.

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
