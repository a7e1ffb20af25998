//! Declares all settings and validates them against each other.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use kvcore::partition::Limits;
use kvcore::{Settings, Shards};
use kvredis::multi::CrossTag;
use placement::{NodeName, Weight, Zone};
use storage::StorageSettings;

use super::Machine;
use super::error::ConfigError;
use super::sizing;
use super::sizing::MEMORY_BYTES_MIN;
use super::value::{ByteSize, HostPort, Origin, Setting, Shape};
use crate::frontend::limits::ClientLimits;
use crate::observability::logging::{self, LogFormat};
use crate::redis::{Pipeline, RedisOptions};
use crate::runtime::memory::Purpose;

/// Maximum number of seeds. A few are enough to find any cluster.
const SEEDS_MAX: usize = 64;

/// Maximum number of network threads, far more than any CPU count can use.
const WORKER_THREADS_MAX: usize = 1024;

/// Maximum compaction rate limit: far more than any disk writes, and safe in RocksDB's signed arithmetic.
const COMPACTION_BYTES_PER_SECOND_MAX: u64 = 1 << 40;

/// Metadata of a setting.
#[derive(Clone, Copy, Debug)]
pub(super) struct Key {
    /// Name in the configuration file.
    pub(super) name: &'static str,
    /// Its name in earlier releases, which is still accepted but not listed in the help.
    pub(super) alias: Option<&'static str>,
    /// Help text.
    pub(super) help: &'static str,
    /// Description of the valid values, for error messages.
    pub(super) expected: &'static str,
    pub(super) shape: Shape,
}

impl Key {
    /// Whether the help states the default as a rule, because it depends on the machine or on other settings.
    pub(super) fn has_derived_default(&self) -> bool {
        self.help.contains("defaults to")
    }

    /// Returns the name, followed by the alias if there is one.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.alias)
    }
}

/// A source of setting values. `None` selects the default.
pub(super) trait Source {
    fn value<T: Setting>(&self, key: &Key) -> Result<Option<T>, ConfigError>;
}

/// A source in which nothing is set.
struct Unset;

impl Source for Unset {
    fn value<T: Setting>(&self, _: &Key) -> Result<Option<T>, ConfigError> {
        Ok(None)
    }
}

/// Expands to the name and alias of a setting, given its field and optionally its user-facing name.
macro_rules! names {
    ($field:ident) => {
        (stringify!($field), None::<&str>)
    };
    ($field:ident $renamed:ident) => {
        (stringify!($renamed), Some(stringify!($field)))
    };
}

/// Declares the settings. A default may use the machine and the effective value of any setting above it.
///
/// `field as name` renames a setting for users, and keeps `field` as its alias.
macro_rules! settings {
    (
        on $machine:ident;
        $($(#[doc = $doc:literal])+ $name:ident $(as $renamed:ident)?: $kind:ty = $default:expr;)+
    ) => {
        /// The effective configuration.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct Config {
            $($(#[doc = $doc])+ pub $name: $kind,)+
        }

        /// The settings, in the order in which they are printed.
        pub(super) const KEYS: &[Key] = &[$(Key {
            name: names!($name $($renamed)?).0,
            alias: names!($name $($renamed)?).1,
            help: concat!($($doc),+),
            expected: <$kind as Setting>::EXPECTED,
            shape: <$kind as Setting>::SHAPE,
        }),+];

        impl Config {
            /// Returns the default configuration for `machine`.
            pub(super) fn defaults(machine: &Machine) -> Self {
                Self::gather(&Unset, machine).expect("there is no value to reject")
            }

            /// Reads each setting from `source`, falling back to its default.
            pub(super) fn gather(
                source: &impl Source,
                $machine: &Machine,
            ) -> Result<Self, ConfigError> {
                let mut keys = KEYS.iter();
                let mut next = || keys.next().expect("one key for each setting");
                $(let $name: $kind = match source.value(next())? {
                    Some(value) => value,
                    None => $default,
                };)+
                Ok(Self { $($name,)+ })
            }

            /// Returns the settings as TOML values, in declaration order. Unset settings are `None`.
            pub(super) fn values(&self) -> Vec<(&'static Key, Option<toml::Value>)> {
                let values = [$(self.$name.to_toml()),+];
                KEYS.iter().zip(values).collect()
            }
        }
    };
}

settings! {
    on machine;

    /// Node name, unique in the cluster; defaults to the host name.
    name: NodeName = default_name();
    /// Zone (failure domain) of the node. Replicas of a partition are placed in different zones.
    zone: Zone = Zone::parse("default").expect("a legal label");
    /// Share of the data relative to other nodes: a node with weight 2 stores twice as much as one with weight 1.
    weight: Weight = Weight::ONE;
    /// Directory for the node's data and identity.
    data_dir: PathBuf = PathBuf::from("data");
    /// Listen address for HTTP clients.
    client_addr: SocketAddr = loopback(7400);
    /// Listen address for other nodes.
    peer_addr: SocketAddr = loopback(7401);
    /// Listen address for the Redis protocol, which is disabled unless this is set.
    redis_addr: Option<SocketAddr> = None;
    /// How Redis commands treat keys with different tags: `atomic` runs them as one transaction, `reject` returns
    /// CROSSSLOT, and `split` applies each tag's part of MSET, or of MULTI without WATCH, separately.
    redis_cross_tag: CrossTag = CrossTag::Atomic;
    /// How pipelined Redis commands run: `ordered` in their order, or `parallel` if their tags differ.
    redis_pipeline: Pipeline = Pipeline::Ordered;
    /// Allow FLUSHALL, and FLUSHDB in database 0. Both delete the keys of HTTP clients too.
    redis_allow_flush: bool = false;
    /// Reject CLUSTER as a standalone Redis does, for clients that would otherwise switch to their cluster mode.
    redis_reject_cluster: bool = false;
    /// Address that CLUSTER SLOTS returns to Redis Cluster clients; defaults to the address that the client connected
    /// to.
    advertise_redis_addr: Option<HostPort> = None;
    /// Address that clients use to reach the node; defaults to client_addr.
    advertise_client_addr: Option<HostPort> = None;
    /// Address that other nodes use to reach the node; defaults to peer_addr.
    advertise_peer_addr: Option<HostPort> = None;
    /// Comma-separated peer addresses of nodes to contact in order to join the cluster.
    seeds: Vec<HostPort> = Vec::new();
    /// Regain this node's place in the ring automatically: with an empty data directory, replace the member of the same
    /// name; after an eviction, discard the data once it is safe, and join again.
    rejoin: bool = false;
    /// Directory with the node's certificate and key, created by `kvctl credentials`. Enables TLS and token
    /// authentication.
    credentials: Option<PathBuf> = None;
    /// Also accept plaintext, unauthenticated connections. Use it only while you enable TLS on a running cluster.
    tls_optional: bool = false;
    /// Allow non-loopback listen addresses without credentials. Anyone who can connect has full access.
    insecure: bool = false;
    /// Comma-separated host names to accept in HTTP requests, in addition to IP addresses, localhost and the advertised
    /// client addresses.
    host_names: Vec<String> = Vec::new();
    /// Comma-separated origins, such as `https://app.example`, whose pages may call the HTTP API from a browser (CORS).
    allow_origin: Vec<Origin> = Vec::new();
    /// Audit log file. Requests to the admin API are appended as JSON lines.
    audit_file: Option<PathBuf> = None;

    /// Number of CPUs from which threads, shards and malloc arenas are sized; 0 means all that the process may use. In
    /// Kubernetes, set it to the pod's CPU request.
    cpus: usize = 0;
    /// Number of nodes that share this machine or container. Divides the memory and CPUs from which memory_bytes,
    /// background_jobs and shards get their defaults.
    nodes_per_machine: usize = 1;
    /// Memory budget, divided among the node's caches, buffers and queues. It defaults to the physical memory or the
    /// cgroup limit, divided by nodes_per_machine, and is at least 128MiB.
    memory_bytes: ByteSize = sizing::memory(machine, nodes_per_machine);

    /// Maximum size of a value, up to 16MiB; must be the same on all nodes.
    value_bytes_max: ByteSize = ByteSize::of(ClientLimits::default().value_bytes_max);
    /// Maximum memory for request bodies; defaults to 1/16 of memory_bytes, from 32MiB to 256MiB.
    bodies_bytes_max as request_buffer_bytes: ByteSize = sizing::http_budget(memory_bytes);
    /// Maximum memory for large values waiting to be sent to clients; defaults to 1/16 of memory_bytes, from 32MiB to
    /// 256MiB.
    answers_bytes_max as response_buffer_bytes: ByteSize = sizing::http_budget(memory_bytes);
    /// Maximum number of client connections. HTTP and Redis connections are counted separately. The node lowers it if
    /// the file descriptor limit is too low.
    connections_max: usize = ClientLimits::default().connections_max;
    /// Maximum number of concurrent long polls.
    waiters_max as long_polls_max: usize = ClientLimits::default().long_polls_max;
    /// Maximum number of open watches on this node.
    watchers_max: usize = ClientLimits::default().watchers_max;
    /// Timeout for processing a request after it has been received.
    request_timeout: Duration = ClientLimits::default().request_timeout;
    /// Log client requests that take at least this long, excluding the time to receive them.
    slow_request as slow_request_threshold: Duration = ClientLimits::default().slow_request;
    /// Timeout for receiving request headers. On a new connection, it starts when the connection is accepted.
    head_timeout as header_timeout: Duration = ClientLimits::default().head_timeout;
    /// Close connections that have been idle for this long.
    idle_timeout: Duration = ClientLimits::default().idle_timeout;
    /// Timeout for receiving a complete request body.
    body_timeout: Duration = ClientLimits::default().body_timeout;
    /// Timeout for a request or response body that makes no progress.
    body_pause_max as body_idle_timeout: Duration = ClientLimits::default().body_pause_max;
    /// Time that open requests have to finish during shutdown.
    drain_timeout: Duration = ClientLimits::default().drain_timeout;

    /// Size at which a partition's Raft log is truncated. A batch of writes that reaches an eighth of this size
    /// triggers truncation early. Entries that a replica still needs are kept, up to log_retain_bytes_max.
    log_truncate_bytes: ByteSize = ByteSize::of_u64(Settings::default().log_truncate_bytes);
    /// Maximum size of Raft log that a partition retains for lagging replicas; defaults to the partition's size, and at
    /// least 16MiB. Replicas that are further behind receive a snapshot. Eight times the setting is retained while one of
    /// the partition's nodes is in maintenance, and less if a disk is short of space.
    log_retain_bytes_max: Option<ByteSize> = None;
    /// Memory per partition for log entries that followers may still need. All partitions together get at most 1/64 of
    /// memory_bytes.
    log_cache_bytes: ByteSize = ByteSize::of(Settings::default().log_cache_bytes);
    /// Maximum number of queued writes per partition; further writes are rejected.
    proposals_per_group_max as queued_writes_max: usize = Settings::default().proposals_per_group_max;
    /// Maximum number of queued reads per partition; further reads are rejected.
    reads_per_group_max as queued_reads_max: usize = Settings::default().reads_per_group_max;

    /// Disk space to keep free. Below this reserve, the node transfers its leaderships, and a partition rejects writes
    /// other than deletes once a majority of its nodes is this full. Below half of the reserve, the node stops
    /// accepting replicated writes, including deletes.
    disk_reserve_bytes: ByteSize = ByteSize::of(512 << 20);
    /// How long the disk may hang before the node exits with code 74; 0s disables this. The node exits only while
    /// other nodes serve all of its partitions.
    stall_timeout: Duration = Duration::from_secs(60);
    /// Give up leaderships while this node's disk, CPU or network is much slower than its peers'. Set it to false on
    /// hardware that is slower by design. Stalls, crashes, silence and packet loss still count.
    compare_latencies: bool = true;
    /// Size of the RocksDB block cache; defaults to 1/4 of memory_bytes.
    block_cache_bytes: ByteSize = sizing::block_cache(memory_bytes);
    /// Maximum memory for RocksDB memtables; defaults to 1/8 of memory_bytes, up to 1GiB.
    memtable_bytes: ByteSize = sizing::memtables(memory_bytes);
    /// Maximum size of the RocksDB write-ahead log, which is replayed when the node starts; defaults to 1.5 times
    /// memtable_bytes, from 64MiB to 1GiB.
    wal_bytes_max: ByteSize = sizing::write_ahead_log(memtable_bytes);
    /// Maximum number of files that RocksDB keeps open; defaults to half of the file descriptor limit after subtracting
    /// connections_max for each client port, but at least a quarter of the limit.
    open_files_max: u16 = sizing::open_files(machine, connections_max.saturating_mul(1 + usize::from(redis_addr.is_some())));
    /// Number of threads for RocksDB flushes and compactions; defaults to half of the node's CPUs, from 3 to 16.
    background_jobs: u16 = sizing::background_jobs(sizing::cpus(machine, cpus), nodes_per_machine);
    /// Maximum rate at which RocksDB flushes and compactions write, such as `64MiB`; 0 means no limit.
    compaction_bytes_per_second: ByteSize = ByteSize::of(0);

    /// Number of threads that replicate and apply writes, up to 64. Each has a share of the partitions. It defaults to
    /// a quarter of the node's CPUs, from 1 to 16, and may differ between nodes and between restarts.
    shards: usize = sizing::shards(sizing::cpus(machine, cpus), nodes_per_machine);
    /// Number of network threads, up to 1024; 0 means one per CPU.
    worker_threads: usize = 0;
    /// Log format: text or json.
    log_format: LogFormat = LogFormat::Text;
    /// Log level, or levels per module, such as `info,kvnode::http=debug`.
    log_level: String = "info".to_owned();
}

impl Config {
    /// Validates the settings against each other and normalizes `log_level`.
    pub(super) fn check(mut self) -> Result<Self, ConfigError> {
        self.log_level = logging::standard_level(&self.log_level)
            .map_err(|error| ConfigError::Rule { rule: format!("invalid log_level: {error}") })?;
        self.check_security()?;
        self.check_addresses()?;
        self.check_limits()?;
        Ok(self)
    }

    fn check_security(&self) -> Result<(), ConfigError> {
        match (&self.credentials, self.tls_optional, self.insecure) {
            (None, true, _) => return rule("tls_optional requires credentials"),
            (Some(_), _, true) => return rule("insecure and credentials are mutually exclusive"),
            (Some(_), _, false) => return Ok(()),
            (None, false, _) => {}
        }
        let addresses = [("client_addr", self.client_addr), ("peer_addr", self.peer_addr)];
        let redis = self.redis_addr.map(|address| ("redis_addr", address));
        let open =
            addresses.into_iter().chain(redis).find(|(_, address)| !address.ip().is_loopback());
        match open {
            Some((name, address)) if !self.insecure => Err(ConfigError::Insecure { name, address }),
            Some(_) | None => Ok(()),
        }
    }

    fn check_addresses(&self) -> Result<(), ConfigError> {
        if self.client_addr == self.peer_addr && self.client_addr.port() != 0 {
            return rule("client_addr and peer_addr must differ");
        }
        let is_taken = |address: SocketAddr| [self.client_addr, self.peer_addr].contains(&address);
        if self.redis_addr.is_some_and(|address| address.port() != 0 && is_taken(address)) {
            return rule("redis_addr must differ from client_addr and peer_addr");
        }
        if self.client_addr.ip().is_unspecified() && self.advertise_client_addr.is_none() {
            return rule("advertise_client_addr is required if client_addr is a wildcard address");
        }
        if self.peer_addr.ip().is_unspecified() && self.advertise_peer_addr.is_none() {
            return rule("advertise_peer_addr is required if peer_addr is a wildcard address");
        }
        if self.seeds.len() > SEEDS_MAX {
            return rule("seeds must list at most 64 addresses");
        }
        Ok(())
    }

    fn check_limits(&self) -> Result<(), ConfigError> {
        if self.memory_bytes.get() < MEMORY_BYTES_MIN {
            return rule("memory_bytes must be at least 128MiB");
        }
        if self.compaction_bytes_per_second.get() as u64 > COMPACTION_BYTES_PER_SECOND_MAX {
            return rule("compaction_bytes_per_second must be at most 1024GiB; 0 means no limit");
        }
        if !(1..=Limits::VALUE_BYTES_CEILING).contains(&self.value_bytes_max.get()) {
            return rule("value_bytes_max must be between 1 byte and 16MiB");
        }
        if self.bodies_bytes_max < self.value_bytes_max {
            return rule("request_buffer_bytes must be at least value_bytes_max");
        }
        if self.answers_bytes_max < self.value_bytes_max {
            return rule("response_buffer_bytes must be at least value_bytes_max");
        }
        if self.log_retained() < self.log_truncate_bytes && !self.is_log_retention_tiny() {
            return rule("log_retain_bytes_max must be at least log_truncate_bytes");
        }
        if self.shards > Shards::MAX.get() {
            return rule("shards must be at most 64");
        }
        if self.worker_threads > WORKER_THREADS_MAX {
            return rule("worker_threads must be at most 1024");
        }

        self.check_zeros()
    }

    /// Rejects 0 for every setting where it has no meaning.
    fn check_zeros(&self) -> Result<(), ConfigError> {
        for (key, value) in self.values() {
            let may_be_zero = matches!(
                key.name,
                "cpus"
                    | "worker_threads"
                    | "log_cache_bytes"
                    | "disk_reserve_bytes"
                    | "stall_timeout"
                    | "compaction_bytes_per_second"
            );
            let is_zero = match &value {
                Some(toml::Value::Integer(number)) => *number == 0,
                Some(toml::Value::String(text)) => text == "0s",
                Some(_) | None => false,
            };
            if is_zero && !may_be_zero {
                return Err(ConfigError::Rule { rule: format!("{} must not be 0", key.name) });
            }
        }

        Ok(())
    }

    /// Returns the host names by which clients may reach the node. The advertised host is included because `kvctl init` uses it before the node is in a cluster, when no node directory lists it yet.
    #[must_use]
    pub fn all_host_names(&self) -> Vec<String> {
        let own = self.advertise_client_addr.iter().map(|address| address.host().to_owned());
        self.host_names.iter().cloned().chain(own).collect()
    }

    #[must_use]
    pub fn redis_options(&self) -> RedisOptions {
        let advertised = self.advertise_redis_addr.as_ref();
        RedisOptions {
            cross_tag: self.redis_cross_tag,
            pipeline: self.redis_pipeline,
            allows_flush: self.redis_allow_flush,
            rejects_cluster: self.redis_reject_cluster,
            advertised: advertised.map(|address| (address.host().to_owned(), address.port())),
        }
    }

    /// Returns the limits of the HTTP frontend.
    #[must_use]
    pub fn http_limits(&self) -> ClientLimits {
        ClientLimits {
            value_bytes_max: self.value_bytes_max.get(),
            request_buffer_bytes: self.bodies_bytes_max.get(),
            response_buffer_bytes: self.answers_bytes_max.get(),
            connections_max: self.connections_max,
            long_polls_max: self.waiters_max,
            watchers_max: self.watchers_max,
            request_timeout: self.request_timeout,
            slow_request: self.slow_request,
            head_timeout: self.head_timeout,
            idle_timeout: self.idle_timeout,
            body_pause_max: self.body_pause_max,
            body_timeout: self.body_timeout,
            drain_timeout: self.drain_timeout,
            ..ClientLimits::default()
        }
    }

    /// Returns the core's settings. The core's timing is not configurable per node, because leases require it to be the same on all nodes.
    #[must_use]
    pub fn core_settings(&self) -> Settings {
        let memory = self.memory_bytes.get();
        let defaults = Settings::default();
        let log_memory_bytes = Purpose::Log.share_of(memory) as u64;
        Settings {
            log_memory_bytes,
            // Flow control reports the node as behind when its followers stop taking large appends.
            unapplied_bytes_max: defaults.unapplied_bytes_max.min(log_memory_bytes / 8 * 5),
            catch_up_bytes_max: Purpose::PeerOutput.share_of(memory) as u64 / 2,
            turn_bytes_max: defaults.turn_bytes_max.min(memory / 64),
            prefetch_bytes_max: defaults.prefetch_bytes_max.min(memory / 64),
            log_truncate_bytes: self.log_truncate_bytes.get() as u64,
            log_retain_bytes_max: self.log_retained().get() as u64,
            log_retention_follows_size: self.log_retain_bytes_max.is_none(),
            log_cache_bytes: self.log_cache_bytes.get(),
            proposals_per_group_max: self.proposals_per_group_max,
            reads_per_group_max: self.reads_per_group_max,
            compares_latencies: self.compare_latencies,
            ..defaults
        }
    }

    /// Returns the log that a partition of any size retains for lagging replicas.
    pub(super) fn log_retained(&self) -> ByteSize {
        let default = ByteSize::of_u64(Settings::default().log_retain_bytes_max);
        self.log_retain_bytes_max.unwrap_or(default.max(self.log_truncate_bytes))
    }

    #[must_use]
    pub fn core_shards(&self) -> Shards {
        u8::try_from(self.shards).ok().and_then(|it| it.try_into().ok()).unwrap_or_default()
    }

    /// Returns the number of network threads, or `None` for the runtime's default of one per CPU.
    #[must_use]
    pub fn network_threads(&self) -> Option<usize> {
        let given = [self.worker_threads, self.cpus].into_iter().find(|count| *count > 0);
        given.map(|count| count.min(WORKER_THREADS_MAX))
    }

    /// Returns the number of arenas for the C allocator.
    #[must_use]
    pub fn malloc_arenas(&self, machine: &Machine) -> usize {
        let cpus = sizing::cpus(machine, self.cpus) / self.nodes_per_machine.max(1);
        sizing::malloc_arenas(cpus, self.memory_bytes)
    }

    #[must_use]
    pub fn storage_settings(&self) -> StorageSettings {
        StorageSettings {
            block_cache_bytes: self.block_cache_bytes.get(),
            memtable_bytes: self.memtable_bytes.get(),
            wal_bytes_max: self.wal_bytes_max.get() as u64,
            open_files_max: i32::from(self.open_files_max),
            background_jobs: i32::from(self.background_jobs),
            compaction_bytes_per_second: self.compaction_bytes_per_second.get() as u64,
            ..StorageSettings::default()
        }
    }

    /// Returns a warning for each path in which `~` was not expanded.
    pub fn tilde_warnings(&self) -> impl Iterator<Item = String> {
        let paths = [Some(&self.data_dir), self.credentials.as_ref(), self.audit_file.as_ref()];
        paths.into_iter().flatten().filter(|path| path.starts_with("~")).map(|path| {
            format!(
                "using {} in a directory named `~`, not in the home directory, because the node \
                 already has files there: stop the node, move them and set an absolute path",
                path.display()
            )
        })
    }

    /// Returns a warning if the settings allow more memory than the process may use.
    #[must_use]
    pub fn memory_warning(&self, machine: &Machine) -> Option<String> {
        let budgets = [
            self.block_cache_bytes,
            self.memtable_bytes,
            self.bodies_bytes_max,
            self.answers_bytes_max,
        ];
        let sum = budgets.iter().fold(0_usize, |sum, budget| sum.saturating_add(budget.get()));
        (sum as u64 > machine.memory_bytes).then(|| {
            format!(
                "block_cache_bytes, memtable_bytes, request_buffer_bytes and \
                 response_buffer_bytes add up to {}MiB, but the process may use {}MiB: lower them \
                 or memory_bytes, or the node may run out of memory",
                sum >> 20,
                machine.memory_bytes >> 20,
            )
        })
    }

    /// Renders the configuration as an equivalent TOML file, with each setting's help as a comment.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let settings = self.values().into_iter().map(|(key, value)| {
            let name = key.name;
            let help = key.help.trim();
            match value {
                Some(value) => format!("# {help}\n{name} = {value}\n"),
                None => format!("# {help}\n# {name} is not set\n"),
            }
        });
        settings.collect::<Vec<_>>().join("\n")
    }
}

fn rule<T>(rule: &str) -> Result<T, ConfigError> {
    Err(ConfigError::Rule { rule: rule.to_owned() })
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

/// Returns the first label of the host name, without the characters that are invalid in a node name.
fn default_name() -> NodeName {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    let legal = |character: &char| character.is_ascii_alphanumeric() || "_-".contains(*character);
    let label: String = host.chars().take_while(|character| *character != '.').collect();
    let label: String = label.chars().filter(legal).take(63).collect();
    NodeName::parse(&label).unwrap_or_else(|_| NodeName::parse("node").expect("a legal label"))
}
