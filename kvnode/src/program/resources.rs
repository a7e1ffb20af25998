//! Fits the settings to the machine's limits, and logs the result.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::{Config, DescriptorShares, Machine};

/// Raises the soft limit to the hard limit. Connections and the store's files need more descriptors
/// than many systems allow by default.
pub(super) fn raise_descriptor_limit() -> rustix::io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    setrlimit(Resource::Nofile, raised)
}

/// Lowers the settings that do not fit into the limit on file descriptors.
pub(super) fn divide_descriptors(config: &mut Config, limit: u64) {
    let DescriptorShares { store, clients_per_port, peers_and_other } =
        config.descriptor_shares(limit);
    tracing::info!(limit, store, clients_per_port, peers_and_other, "file descriptor budget");
    for (setting, wanted, fits) in [
        ("open_files_max", config.open_files_max.into(), store.into()),
        ("connections_max", config.connections_max, clients_per_port),
    ] {
        if fits < wanted {
            tracing::warn!(
                "lowered {setting} from {wanted} to {fits} to fit the limit of {limit} open files; \
                 raise the limit with LimitNOFILE or `ulimit -Hn`"
            );
        }
    }
    (config.open_files_max, config.connections_max) = (store, clients_per_port);
}

/// Logs the machine's resources and the effective values of the settings that depend on them.
pub(super) fn log_sizing(config: &Config, machine: &Machine) {
    tracing::info!(
        memory = %format_args!("{}MiB", machine.memory_bytes >> 20),
        memory_source = %machine.memory_source,
        cpus = machine.cpus,
        descriptors = machine.descriptors,
        "resources detected"
    );
    tracing::info!(
        nodes_per_machine = config.nodes_per_machine,
        memory_bytes = %config.memory_bytes,
        block_cache_bytes = %config.block_cache_bytes,
        memtable_bytes = %config.memtable_bytes,
        wal_bytes_max = %config.wal_bytes_max,
        request_buffer_bytes = %config.bodies_bytes_max,
        response_buffer_bytes = %config.answers_bytes_max,
        background_jobs = config.background_jobs,
        shards = config.shards,
        worker_threads = tokio::runtime::Handle::current().metrics().num_workers(),
        malloc_arenas = config.malloc_arenas(machine),
        open_files_max = config.open_files_max,
        "resource limits configured"
    );
    if let Some(warning) = config.memory_warning(machine) {
        tracing::warn!("{warning}");
    }
}
