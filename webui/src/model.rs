//! What the page shows. Sentences come as `kvctl` prints them, commands in backticks.

/// A cluster as the answering node sees it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cluster {
    /// The node that answers.
    pub seen_by: String,
    /// When it was looked at, such as `12:03:21 UTC`.
    pub seen_at: String,
    /// Identity of the cluster.
    pub id: String,
    /// Epoch of the ring in force.
    pub epoch: u64,
    /// How it is, in one word.
    pub condition: Condition,
    /// What can be served.
    pub available: String,
    /// What the next failure would stop.
    pub at_risk: String,
    /// What to do; none if there is nothing to do.
    pub next_step: Option<String>,
    /// How much it stores.
    pub data: Data,
    /// What an operator should know.
    pub alarms: Vec<Alarm>,
    /// All nodes, by zone and name.
    pub nodes: Vec<Node>,
    /// All partitions, by number.
    pub partitions: Vec<Partition>,
    /// Changes that are staged and not applied.
    pub staged: Option<Staged>,
    /// The newest plan that has not ended.
    pub plan: Option<Plan>,
    /// What clients have asked for lately.
    pub traffic: Traffic,
    /// The keys that are used most.
    pub hot_keys: HotKeys,
}

/// Estimates of what a cluster stores, with each partition counted once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Data {
    /// Number of keys.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Partitions that no replica has reported.
    pub partitions_missing: u32,
}

/// How a cluster is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// Nothing is wrong.
    #[default]
    Good,
    /// Everything is available, and somebody should look after something.
    Degraded,
    /// Something is unavailable.
    Unavailable,
}

/// Something that an operator should know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarm {
    /// Stable name.
    pub code: String,
    /// What is wrong and where.
    pub detail: String,
}

/// A node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its failure domain.
    pub zone: String,
    /// Whether it answers.
    pub health: Health,
    /// What it is in the cluster, such as `active` or `spare`.
    pub state: String,
    /// Partitions that it holds a copy of by the ring.
    pub copies: u32,
    /// Partitions that it leads.
    pub leaders: u32,
    /// Bytes of data on its disk; none if it does not tell.
    pub data_bytes: Option<u64>,
    /// Bytes that are free on its disk, and those of the whole disk.
    pub disk: Option<(u64, u64)>,
    /// Where clients reach it.
    pub client_address: String,
    /// Version of its program; empty if it does not tell.
    pub version: String,
}

impl Node {
    /// How full its disk is, in percent.
    #[must_use]
    pub fn disk_used_percent(&self) -> Option<u64> {
        let (free, total) = self.disk.filter(|(_, total)| *total > 0)?;
        Some((100 * u128::from(total.saturating_sub(free))).div_ceil(total.into()) as u64)
    }
}

/// Whether a node answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// It does.
    #[default]
    Up,
    /// Some of its heartbeats are missing.
    Suspect,
    /// It does, and has no room for writes.
    DiskFull,
    /// It does not.
    Down,
}

/// A partition: nodes by their places in [`Cluster::nodes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partition {
    /// Its owners by the ring, the primary first.
    pub owners: Vec<usize>,
    /// Its leader.
    pub leader: Option<usize>,
}

/// How many copies a node holds before and after a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The node.
    pub node: String,
    /// Copies before.
    pub before: u32,
    /// Copies afterwards.
    pub after: u32,
}

/// Staged changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Staged {
    /// The changes.
    pub changes: Vec<String>,
    /// What they lead to.
    pub outcome: Outcome,
}

/// What staged changes lead to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// It is not known, since the plan could not be made now.
    #[default]
    Unknown,
    /// They break a rule.
    Refused(Alarm),
    /// This plan.
    Plan(Preview),
}

/// A plan that is not applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    /// What becomes of the nodes.
    pub loads: Vec<Load>,
    /// Copies that are made.
    pub copies: u64,
    /// The fewest copies with which the same could be reached.
    pub copies_min: u64,
    /// Bytes of these copies.
    pub bytes: u64,
    /// Milliseconds that it takes; none while copying is paused.
    pub takes_ms: Option<u64>,
    /// What the ring in force protects from.
    pub protection_before: String,
    /// What the next ring protects from.
    pub protection_after: String,
    /// What deserves attention.
    pub warnings: Vec<String>,
}

/// A plan that was applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Its number.
    pub id: u64,
    /// Its changes, or what else it is for.
    pub changes: Vec<String>,
    /// Whether its ring is in force.
    pub is_published: bool,
    /// What becomes of the nodes.
    pub loads: Vec<Load>,
    /// Its moves, by partition.
    pub moves: Vec<Move>,
    /// Bytes copied so far, and in all.
    pub copied: (u64, u64),
    /// Bytes per second that are being copied.
    pub bytes_per_second: u64,
    /// Milliseconds until its ring is published, and after that until the new owners are verified.
    pub left_ms: Option<u64>,
    /// What the plan as a whole waits for, and the command that takes it on.
    pub waits_for: Wait,
    /// What its moves wait for, the most frequent first.
    pub waits: Vec<Wait>,
}

/// Something that moves wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wait {
    /// How many moves.
    pub moves: u32,
    /// How far they are; none if they cannot go on without help.
    pub stage: Option<Stage>,
    /// What they wait for.
    pub reason: String,
    /// The command that takes them on.
    pub command: Option<String>,
}

/// A partition that gains a copy on one node, or loses one on another, or both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Move {
    /// The partition.
    pub partition: u32,
    /// The node that loses its copy.
    pub from: Option<String>,
    /// The node that gains one.
    pub to: Option<String>,
    /// How far it is.
    pub stage: Stage,
    /// The same in words.
    pub stage_name: String,
    /// Bytes copied so far, and in all; 0 while unknown.
    pub copied: (u64, u64),
    /// Bytes per second.
    pub bytes_per_second: u64,
    /// Milliseconds until its copy is made.
    pub left_ms: Option<u64>,
    /// Why it is blocked, or what went wrong last.
    pub trouble: Option<String>,
}

/// How far a move is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// It waits for its turn.
    #[default]
    Waiting,
    /// Its copy is being made.
    Copying,
    /// Its copy takes what was written meanwhile.
    CatchingUp,
    /// Its copy is equal to the others.
    Verified,
    /// The new owner serves.
    Moved,
}

impl Stage {
    /// All of them, in their order.
    pub const ALL: [Self; 5] =
        [Self::Waiting, Self::Copying, Self::CatchingUp, Self::Verified, Self::Moved];
}

/// What clients have asked for lately, in steps of equal length.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Traffic {
    /// Seconds from one step to the next.
    pub step_seconds: u32,
    /// The steps, the newest last; none where no node told anything.
    pub steps: Vec<Option<Step>>,
    /// Nodes that did not tell what they served.
    pub silent: Vec<String>,
}

/// What clients asked for in a step.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Step {
    /// Reads.
    pub reads: Served,
    /// Writes. A batch counts as one.
    pub writes: Served,
    /// Requests per second that were refused or failed.
    pub failed_per_second: f64,
}

/// How often and how fast requests of one kind were served.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Served {
    /// Requests per second.
    pub per_second: f64,
    /// Milliseconds within which half of them were answered; none if there were none.
    pub median_ms: Option<f64>,
    /// Milliseconds within which 99 of 100 were answered.
    pub p99_ms: Option<f64>,
}

/// The keys that are used most.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HotKeys {
    /// By reads.
    pub reads: Vec<HotKey>,
    /// By writes.
    pub writes: Vec<HotKey>,
}

/// How often a key is used.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HotKey {
    /// The key; none if the visitor may not read it.
    pub key: Option<Vec<u8>>,
    /// Times per second, at least.
    pub per_second: f64,
}

/// What the visitor wants to see of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Question {
    /// A node to show on the ring.
    pub node: Option<String>,
    /// A key, and where it lives.
    pub key: Option<Located>,
}

/// Where a key lives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Located {
    /// The key.
    pub key: String,
    /// Its hash.
    pub hash: u64,
    /// Its partition.
    pub partition: u32,
}
