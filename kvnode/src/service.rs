//! What a node does for its frontends: one trait for keys, one for transactions, and one for administration.
//!
//! A running [`Node`](crate::node::Node) implements all three. A frontend never
//! decides where a request goes or whether a condition holds: it parses, calls the service, and formats the result.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvapi::NodeInfo;
use kvapi::scan::ScanOrder;
use kvcore::cluster::{ClusterCommand, ClusterOutcome};
use kvcore::decisions::bootstrap::Founded;
use kvcore::decisions::bootstrap::{FoundingOptions, InitError, SeedInCluster};
use kvcore::partition::{Command, Record, Restored, WriteOutcome};
use kvcore::report::NodeReport;
use kvcore::{Level, Version};
use kvredis::Reply;
use kvredis::script::{Script, ScriptId};
use kvredis::several::KeysRead;
use kvredis::transaction::{Transaction, Verdict};
use placement::{Epoch, NodeId, NodeName, PartitionId};
use thiserror::Error;

use crate::observability::hot_keys::HottestKeys;
use crate::observability::traffic::Lately;
use crate::rate_limits::Use;
use crate::router::contents::{Contents, ContentsWanted};
use crate::router::{Consistency, KeyPage, Located, RequestOptions, Served};
use crate::rpc::compaction::{CompactionCall, CompactionReport};
use crate::rpc::error::RequestError;
use crate::rpc::listing::KeyRange;
use crate::view::{View, ViewHandle};
use crate::watch::{Interest, Position, WatchError, Watching};

/// Why a leadership was not moved.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransferError {
    /// No node has this name.
    #[error("no node is named {name}")]
    NoSuchNode {
        /// The name.
        name: NodeName,
    },
    /// No partition has this number.
    #[error("partition {partition} does not exist")]
    NoSuchPartition {
        /// The number.
        partition: PartitionId,
    },
    /// The node that should lead is no owner of the partition.
    #[error("{name} is not an owner of partition {partition}")]
    NotAnOwner {
        /// The node.
        name: NodeName,
        /// The partition.
        partition: PartitionId,
    },
    /// The order did not get through, or its outcome is not known.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// Serves keys. Both frontends use it.
pub trait KeyService: Debug + Send + Sync + 'static {
    /// Name of this node.
    fn node_name(&self) -> &NodeName;

    /// The view in force here, and those that follow.
    fn views(&self) -> &ViewHandle;

    /// Epoch of the ring in force here; 0 before the cluster was founded. Asked for every answer.
    fn epoch(&self) -> Epoch {
        self.views().epoch()
    }

    /// The view in force here; none before the cluster was founded.
    fn view(&self) -> Option<Arc<View>> {
        self.views().load()
    }

    /// What time it is for the cluster, in unix milliseconds.
    fn clock_ms(&self) -> u64;

    /// The newest view there is, as group 0's leader has it; this node's own if nobody tells in time.
    fn newest_view(&self) -> BoxFuture<'_, Option<Arc<View>>>;

    /// Where a key lives and who leads its partition; none before the cluster was founded.
    fn locate(&self, key: &[u8]) -> Option<Located>;

    /// Executes a command of a client and waits for its outcome, until the deadline at most.
    fn write(
        &self,
        command: Command,
        options: RequestOptions,
    ) -> BoxFuture<'_, Result<Served<WriteOutcome>, RequestError>>;

    /// Reads a key, until the deadline at most.
    fn read(
        &self,
        key: Bytes,
        consistency: Consistency,
        options: RequestOptions,
    ) -> BoxFuture<'_, Result<Served<Option<Record>>, RequestError>>;

    /// Lists keys with their records, but not those of the `skipped` partitions, until the deadline at most.
    fn list(
        &self,
        range: KeyRange,
        order: ScanOrder,
        skipped: BTreeSet<PartitionId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<KeyPage, RequestError>>;

    /// Watches keys, from now on or from where a token says.
    fn watch(
        &self,
        interest: Interest,
        from: Option<Position>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Watching, WatchError>>;
}

/// Runs the transactions, scripts and atomic reads of Redis clients.
pub trait TransactionService: Debug + Send + Sync + 'static {
    /// Counts the keys of commands that are about to run as a transaction against the rate limits.
    ///
    /// # Errors
    /// The limit that is exceeded.
    fn admit(&self, uses: &[(&[u8], Use)]) -> Result<(), RequestError>;

    /// Runs a transaction and waits for its verdict, until the deadline at most.
    fn transact(
        &self,
        transaction: Transaction,
        options: RequestOptions,
    ) -> BoxFuture<'_, Result<Verdict, RequestError>>;

    /// Reads keys of one tag atomically, and counts them against the rate limits. Returns one reply for each key; none
    /// if the values exceed the limit of a reply. Needs feature level 14.
    fn read_keys(
        &self,
        read: KeysRead,
        options: RequestOptions,
    ) -> BoxFuture<'_, Result<Option<Vec<Reply>>, RequestError>>;

    /// Caches a script on this node, if it compiles.
    fn load_script<'a>(&'a self, script: &'a Script) -> BoxFuture<'a, Result<(), Reply>>;

    /// The script with a digest, if any node has it cached.
    fn find_script(&self, id: ScriptId) -> BoxFuture<'_, Option<Script>>;

    /// Empties the script caches of all nodes that respond.
    fn flush_scripts(&self) -> BoxFuture<'_, ()>;
}

/// Administers the node and its cluster.
pub trait AdminService: KeyService {
    /// Time since the view was last confirmed.
    fn view_age(&self) -> Duration;

    /// Tries once to bring the view up to date with group 0's leader; returns whether that worked before the deadline.
    fn confirm_view(&self, deadline: Instant) -> BoxFuture<'_, bool>;

    /// Whether this node serves: founded, and every local group knows a leader.
    ///
    /// # Errors
    /// The reasons why it does not.
    fn ready(&self) -> Result<(), Vec<String>>;

    /// What this node says about itself; its replicas one by one only if asked for.
    fn node_info(&self, with_replicas: bool) -> BoxFuture<'_, NodeInfo>;

    /// Founds a cluster of the nodes at these peer addresses.
    fn init(
        &self,
        founders: Vec<String>,
        options: FoundingOptions,
    ) -> BoxFuture<'_, Result<Founded, InitError>>;

    /// What the nodes that answer until the deadline tell of their disks and replicas; this node
    /// alone unless `others` are to be asked.
    fn reports(
        &self,
        others: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, BTreeMap<NodeId, NodeReport>>;

    /// The hottest keys of the nodes that answer until the deadline; of this node alone unless `others` are to be asked.
    fn hot_keys(
        &self,
        others: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, BTreeMap<NodeId, HottestKeys>>;

    /// How many requests of clients all nodes answered lately, as far as they tell until the deadline.
    fn answered_lately(&self, deadline: Instant) -> BoxFuture<'_, Lately>;

    /// The newest feature level that each node supports, of those that answer until the deadline.
    fn supported_levels(&self, deadline: Instant) -> BoxFuture<'_, BTreeMap<NodeId, Level>>;

    /// Has group 0 execute a command.
    fn cluster(
        &self,
        command: ClusterCommand,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ClusterOutcome, RequestError>>;

    /// The nodes that answer at the addresses of the seeds.
    fn nodes_at_seeds(&self) -> BoxFuture<'_, BTreeSet<NodeId>>;

    /// A seed that belonged to a cluster when this node last tried to register.
    fn seed_in_cluster(&self) -> Option<SeedInCluster> {
        None
    }

    /// Has group 0, which has lost its majority, go on from this node alone; `gone` are given up.
    fn recover_group0(
        &self,
        node: NodeId,
        gone: BTreeSet<NodeId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RequestError>>;

    /// Has a node replace its data of these partitions by that of other nodes; returns once that has begun.
    fn replace_data(
        &self,
        node: NodeId,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RequestError>>;

    /// Starts a compaction on a node, or queries it. The error says why the node gave no report.
    fn compaction(
        &self,
        node: NodeId,
        call: CompactionCall,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<CompactionReport, String>>;

    /// Reads all of a partition of which a replica is here.
    fn contents(
        &self,
        wanted: ContentsWanted,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Contents, RequestError>>;

    /// Stores records of a backup under versions above this one; without any, the versions of all partitions are raised.
    fn restore(
        &self,
        above: Version,
        records: Vec<Restored>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RequestError>>;

    /// Has all partitions take no writes of clients for so many milliseconds; with 0 they take them again. Returns the
    /// version of each since when that holds.
    fn set_read_only(
        &self,
        millis: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Version>, RequestError>>;

    /// Moves the leadership of a partition; returns once the node leads.
    fn transfer(
        &self,
        partition: PartitionId,
        to: NodeName,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), TransferError>>;
}
