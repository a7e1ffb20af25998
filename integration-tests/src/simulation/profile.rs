//! Run parameters: the behavior of the network, disks, nemesis and operator. The seed selects the
//! profile.

use std::ops::Range;
use std::time::Duration;

use kvcore::{Faults, Level, Settings};

use super::old_disks::OldDisks;
use super::rng::Rng;
use super::upgrade::initial_level;

/// Nanoseconds in a microsecond.
pub const MICROS: u64 = 1_000;
/// Nanoseconds in a millisecond.
pub const MILLIS: u64 = 1_000_000;
/// Nanoseconds in a second.
pub const SECONDS: u64 = 1_000_000_000;

/// The number of profiles that seeds choose from.
pub(super) const PROFILES: u64 = 12;

/// The relative frequency of each fault that the nemesis injects.
#[derive(Clone, Copy, Debug, Default)]
pub struct FaultWeights {
    /// Kill a process. Its writes survive.
    pub kill: u64,
    /// Cut a node's power, which loses a random suffix of its unsynced writes.
    pub power: u64,
    /// Cut the power of all nodes simultaneously.
    pub power_all: u64,
    /// Pause a node, as SIGSTOP does, and resume it later.
    pub pause: u64,
    /// Pause a group's followers together, then cut off their leader as they resume.
    pub pause_followers: u64,
    /// Pause one follower. It resumes with a queued heartbeat round just when the other follower,
    /// which is cut off, may vote.
    pub resume_follower: u64,
    /// Cut a node off from all others; clients still reach it.
    pub isolate: u64,
    /// Cut one link, in one direction.
    pub cut_one_way: u64,
    /// Stall a node's syncs.
    pub stall: u64,
    /// Request a leadership transfer.
    pub transfer_leader: u64,
    /// Request a leadership transfer whose `MsgTimeoutNow` arrives after the transfer was aborted,
    /// while the old leader is cut off.
    pub late_timeout_now: u64,
    /// Restart a follower, cut off from its leader, while another follower campaigns.
    pub restart_voter: u64,
    /// Make a node transfer all its leaderships, then cut its power.
    pub hand_over: u64,
    /// Keep a node down until the entries that it needs are truncated.
    pub long_absence: u64,
    /// Cut the power of the source or target of a snapshot transfer.
    pub interrupt_transfer: u64,
    /// Kill a leader whose configuration is joint.
    pub kill_joint_leader: u64,
    /// Pause a leader that has just sent a heartbeat round. It resumes and handles the responses
    /// one by one.
    pub pause_leader: u64,
    /// Cut the power of a leader that has not synced entries that its followers have synced.
    pub kill_leader_unsynced: u64,
    /// Lose a node and its disk permanently, if every group keeps a majority.
    pub lose_node: u64,
    /// Lose enough nodes permanently that groups have no majority.
    pub lose_majority: u64,
    /// Cut the power of nodes that a move depends on, when the move reaches a given step.
    pub disrupt_move: u64,
    /// Fill a disk temporarily. Write pressure on a store has the same weight.
    pub fill_disk: u64,
    /// Damage a partition's records on one node, so that commands that read them cannot be applied
    /// there.
    pub damage: u64,
    /// Make a different range of a partition unreadable on each node.
    pub damage_ranges: u64,
    /// Make one range of a partition unreadable on all nodes.
    pub damage_everywhere: u64,
    /// Make one range unreadable on all nodes, in files of different periods.
    pub damage_files: u64,
    /// Make the unreadable ranges of a node readable again.
    pub end_read_errors: u64,
    /// Move the rows of all replicas to files.
    pub flush: u64,
    /// Write some rows of a node again, as the repair of another partition does.
    pub rewrite_rows: u64,
    /// Silently change or delete a row on one or two replicas.
    pub wrong_rows: u64,
}

/// The faults and workload of a run. Times are in nanoseconds.
#[derive(Clone, Debug)]
pub struct Profile {
    pub name: &'static str,
    /// Delay of a message.
    pub delay: Range<u64>,
    /// Messages per thousand that are slow.
    pub slow_per_mille: u64,
    /// Delay of a slow message.
    pub slow: Range<u64>,
    /// Messages per thousand that are lost.
    pub loss_per_mille: u64,
    /// Messages per thousand that arrive twice.
    pub duplicate_per_mille: u64,
    /// Messages per thousand of which a duplicate arrives seconds later.
    pub late_per_mille: u64,
    /// How long a sync takes.
    pub sync: Range<u64>,
    /// Maximum clock drift, in either direction.
    pub drift_per_mille: u64,
    /// Time between faults. An empty range disables the nemesis.
    pub fault_interval: Range<u64>,
    pub fault_weights: FaultWeights,
    /// How long a node that was killed stays down.
    pub downtime: Range<u64>,
    /// Time between operator actions. An empty range disables the operator.
    pub operator_interval: Range<u64>,
    /// Number of clients.
    pub clients: usize,
    /// How long a client waits between two requests.
    pub think_time: Range<u64>,
    /// Time between two bursts of transactions. An empty range disables transactions.
    pub burst_interval: Range<u64>,
    /// Time per chunk of a snapshot.
    pub chunk: Range<u64>,
    /// Duration of the run before the faults are healed.
    pub length: u64,
}

impl Profile {
    /// A profile without faults.
    #[must_use]
    pub fn calm() -> Self {
        Self {
            name: "calm",
            delay: 100 * MICROS..2 * MILLIS,
            slow_per_mille: 0,
            slow: 0..1,
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            late_per_mille: 0,
            sync: 100 * MICROS..2 * MILLIS,
            drift_per_mille: 0,
            fault_interval: 0..0,
            fault_weights: FaultWeights::default(),
            downtime: 50 * MILLIS..2 * SECONDS,
            operator_interval: 0..0,
            clients: 6,
            think_time: 2 * MILLIS..20 * MILLIS,
            burst_interval: 0..0,
            chunk: MILLIS..5 * MILLIS,
            length: 6 * SECONDS,
        }
    }

    fn lossy() -> Self {
        Self {
            slow_per_mille: 20,
            slow: 5 * MILLIS..300 * MILLIS,
            loss_per_mille: 20,
            duplicate_per_mille: 20,
            late_per_mille: 2,
            drift_per_mille: 60,
            fault_interval: 50 * MILLIS..900 * MILLIS,
            burst_interval: 300 * MILLIS..2 * SECONDS,
            length: 12 * SECONDS,
            ..Self::calm()
        }
    }

    /// A profile that mixes most kinds of fault.
    #[must_use]
    pub fn storm() -> Self {
        Self {
            name: "storm",
            loss_per_mille: 50,
            operator_interval: 100 * MILLIS..600 * MILLIS,
            fault_weights: FaultWeights {
                kill: 3,
                power: 5,
                power_all: 1,
                pause: 4,
                pause_followers: 1,
                resume_follower: 1,
                isolate: 3,
                cut_one_way: 4,
                stall: 3,
                transfer_leader: 4,
                late_timeout_now: 1,
                restart_voter: 1,
                hand_over: 1,
                long_absence: 1,
                interrupt_transfer: 3,
                kill_joint_leader: 2,
                pause_leader: 2,
                kill_leader_unsynced: 1,
                lose_node: 1,
                disrupt_move: 3,
                fill_disk: 2,
                ..FaultWeights::default()
            },
            ..Self::lossy()
        }
    }

    fn power() -> Self {
        Self {
            name: "power",
            sync: MILLIS..30 * MILLIS,
            downtime: 5 * MILLIS..600 * MILLIS,
            fault_weights: FaultWeights {
                power: 8,
                power_all: 1,
                kill: 1,
                kill_leader_unsynced: 4,
                stall: 2,
                ..FaultWeights::default()
            },
            ..Self::lossy()
        }
    }

    fn pauses() -> Self {
        Self {
            name: "pauses",
            // Space the faults out, so that the followers can elect a new leader during a pause.
            fault_interval: 2500 * MILLIS..4 * SECONDS,
            fault_weights: FaultWeights {
                pause: 1,
                pause_leader: 6,
                pause_followers: 1,
                ..FaultWeights::default()
            },
            slow_per_mille: 0,
            think_time: MILLIS..10 * MILLIS,
            ..Self::lossy()
        }
    }

    fn sleepers() -> Self {
        Self {
            name: "sleepers",
            fault_interval: 1500 * MILLIS..3 * SECONDS,
            fault_weights: FaultWeights { resume_follower: 1, ..FaultWeights::default() },
            think_time: MILLIS..10 * MILLIS,
            ..Self::lossy()
        }
    }

    fn cuts() -> Self {
        Self {
            name: "cuts",
            fault_weights: FaultWeights {
                isolate: 4,
                cut_one_way: 6,
                power: 1,
                transfer_leader: 1,
                ..FaultWeights::default()
            },
            ..Self::lossy()
        }
    }

    fn disks() -> Self {
        Self {
            name: "disks",
            sync: MILLIS..60 * MILLIS,
            fault_weights: FaultWeights {
                stall: 6,
                power: 3,
                isolate: 1,
                fill_disk: 5,
                damage: 4,
                ..FaultWeights::default()
            },
            ..Self::lossy()
        }
    }

    fn moves() -> Self {
        Self {
            name: "moves",
            operator_interval: 20 * MILLIS..300 * MILLIS,
            fault_weights: FaultWeights {
                disrupt_move: 4,
                kill_joint_leader: 60,
                power: 2,
                interrupt_transfer: 8,
                cut_one_way: 2,
                transfer_leader: 2,
                ..FaultWeights::default()
            },
            downtime: 20 * MILLIS..900 * MILLIS,
            ..Self::lossy()
        }
    }

    fn copies() -> Self {
        Self {
            name: "copies",
            operator_interval: 100 * MILLIS..700 * MILLIS,
            chunk: 10 * MILLIS..100 * MILLIS,
            fault_interval: 50 * MILLIS..400 * MILLIS,
            downtime: 10 * MILLIS..500 * MILLIS,
            fault_weights: FaultWeights {
                long_absence: 2,
                interrupt_transfer: 12,
                isolate: 1,
                power: 1,
                fill_disk: 2,
                damage: 2,
                ..FaultWeights::default()
            },
            think_time: MILLIS..8 * MILLIS,
            ..Self::lossy()
        }
    }

    /// Membership changes, with faults far enough apart for plans to make progress.
    #[must_use]
    pub fn plans() -> Self {
        Self {
            name: "plans",
            operator_interval: 100 * MILLIS..900 * MILLIS,
            fault_interval: 300 * MILLIS..3 * SECONDS,
            downtime: 20 * MILLIS..4 * SECONDS,
            fault_weights: FaultWeights {
                kill: 2,
                power: 4,
                power_all: 1,
                pause: 3,
                isolate: 2,
                cut_one_way: 3,
                stall: 2,
                interrupt_transfer: 6,
                kill_joint_leader: 32,
                disrupt_move: 12,
                ..FaultWeights::default()
            },
            length: 20 * SECONDS,
            ..Self::lossy()
        }
    }

    /// Nodes are lost permanently, one after another.
    fn losses() -> Self {
        Self {
            name: "losses",
            fault_weights: FaultWeights {
                lose_node: 4,
                lose_majority: 2,
                disrupt_move: 3,
                kill: 1,
                power: 2,
                cut_one_way: 2,
                ..FaultWeights::default()
            },
            ..Self::plans()
        }
    }

    fn handovers() -> Self {
        Self {
            name: "handovers",
            fault_weights: FaultWeights {
                transfer_leader: 4,
                late_timeout_now: 8,
                hand_over: 1,
                cut_one_way: 1,
                ..FaultWeights::default()
            },
            think_time: MILLIS..10 * MILLIS,
            ..Self::lossy()
        }
    }

    fn restarts() -> Self {
        Self {
            name: "restarts",
            downtime: MILLIS..100 * MILLIS,
            fault_weights: FaultWeights {
                restart_voter: 8,
                kill: 2,
                power: 1,
                ..FaultWeights::default()
            },
            think_time: MILLIS..10 * MILLIS,
            ..Self::lossy()
        }
    }

    /// Returns whether clients send transactions.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        !self.burst_interval.is_empty()
    }

    /// Returns whether replicas can differ silently.
    #[must_use]
    pub fn has_wrong_rows(&self) -> bool {
        self.fault_weights.wrong_rows > 0
    }

    /// Returns whether rows can be unreadable on all replicas.
    #[must_use]
    pub fn has_discards(&self) -> bool {
        self.fault_weights.damage_everywhere > 0 || self.fault_weights.damage_files > 0
    }

    /// Returns whether the nemesis injects faults that need an operator's scrub, choice or discard.
    #[must_use]
    pub fn has_data_operator(&self) -> bool {
        !self.fault_interval.is_empty() && (self.has_wrong_rows() || self.has_discards())
    }

    /// Returns the profile for a seed.
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        let all: [fn() -> Self; PROFILES as usize] = [
            Self::storm,
            Self::power,
            Self::pauses,
            Self::sleepers,
            Self::cuts,
            Self::disks,
            Self::moves,
            Self::copies,
            Self::handovers,
            Self::restarts,
            Self::plans,
            Self::losses,
        ];
        all[(seed % PROFILES) as usize]()
    }
}

/// The configuration of a run.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The seed for all random choices.
    pub seed: u64,
    /// Number of nodes that bootstrap the cluster.
    pub initial_nodes: usize,
    /// Number of nodes that register as spares.
    pub spares: usize,
    /// Number of zones. Nodes are assigned round-robin.
    pub zones: usize,
    /// Number of partitions, as a power of two.
    pub partition_bits: u8,
    /// Number of keys that clients use.
    pub keys: usize,
    pub profile: Profile,
    /// Timeouts and limits of the cores.
    pub settings: Settings,
    /// Bugs that are deliberately enabled in the cores.
    pub faults: Faults,
    /// The replicated feature level at the start. Below the floor, the nodes start from `old_disks`.
    pub level: Level,
    pub old_disks: OldDisks,
    /// The range from which a process draws its number of shards at each start.
    pub shards: Range<u64>,
    /// Whether the operator also rebalances, and changes the replication factor.
    pub has_policy_plans: bool,
    /// The initial replication factor, if the test chooses it.
    pub factor: Option<u8>,
    /// Whether dead nodes are evicted even without an operator.
    pub has_repairs: bool,
    /// Whether nodes keep their names when they are wiped, and rejoin automatically.
    pub has_rejoins: bool,
    /// Whether the keys of transactions are accounts, and clients send only transfers and audits.
    pub has_accounts: bool,
    /// Whether leaders serve reads under leases, which trusts the clocks. It needs level 19.
    pub has_leases: bool,
    /// Whether the nemesis also injects [long delays](super::delays), where the cluster must tolerate them.
    pub has_long_delays: bool,
    /// After this silence of its leader, a replica reports that it may be missing events. It is shorter than
    /// on a real node, so that short faults reach it.
    pub watch_silence_max: Duration,
    /// Set if every partition counts as large, whatever records it has.
    pub large: Option<LargePartitions>,
}

/// The costs of a large partition. A node receives one snapshot and computes one digest at a time.
#[derive(Clone, Copy, Debug)]
pub struct LargePartitions {
    /// The size that estimates and manifests report.
    pub bytes: u64,
    pub chunks: usize,
    pub digest_seconds: u64,
}

impl Setup {
    /// Returns the setup for a seed.
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x0005_e70f_5eed);
        let profile = Profile::of_seed(seed);
        let moving = !profile.operator_interval.is_empty();
        let initial_nodes = 3 + rng.index(if moving { 2 } else { 3 });
        let spares = if moving { 2 + rng.index(2) } else { 0 };
        let zones = if moving { 2 + rng.index(3) } else { initial_nodes };
        Self {
            seed,
            initial_nodes,
            spares,
            zones,
            partition_bits: if rng.chance(500) { 1 } else { 2 },
            keys: 3 + rng.index(4),
            profile,
            settings: small_limits(),
            faults: Faults::NONE,
            level: initial_level(seed),
            old_disks: OldDisks::of_seed(seed, spares > 0),
            shards: 1..2,
            has_policy_plans: false,
            factor: None,
            has_repairs: false,
            has_rejoins: false,
            has_accounts: false,
            has_leases: seed % 3 == 2,
            has_long_delays: false,
            watch_silence_max: Duration::from_secs(1),
            large: None,
        }
    }

    /// Returns a setup for scripted tests: three nodes, two partitions, no clients and no faults.
    #[must_use]
    pub fn scripted(seed: u64) -> Self {
        Self {
            initial_nodes: 3,
            spares: 0,
            zones: 1,
            partition_bits: 1,
            keys: 4,
            level: Level::NEWEST,
            old_disks: OldDisks::default(),
            has_leases: false,
            profile: Profile { clients: 0, ..Profile::calm() },
            ..Self::of_seed(seed)
        }
    }
}

/// Returns settings with logs so short that truncation and snapshots are frequent.
#[must_use]
pub fn small_limits() -> Settings {
    Settings {
        log_cache_bytes: 2 << 10,
        log_truncate_bytes: 6 << 10,
        log_retain_bytes_max: 20 << 10,
        log_memory_bytes: 64 << 10,
        catch_up_bytes_max: 32 << 10,
        append_bytes_max: 4 << 10,
        entry_bytes_max: 1 << 10,
        range_deletion_rows_min: 3,
        turn_bytes_max: 1 << 10,
        append_inflight_max: 8,
        snapshot_stall: Duration::from_secs(1),
        snapshot_retry_min: Duration::from_millis(200),
        snapshot_retry_max: Duration::from_secs(2),
        snapshot_retry_blocked: Duration::from_secs(3),
        log_transfer_bytes_max: 80 << 10,
        snapshot_retention: Duration::from_secs(10),
        ..Settings::default()
    }
}
