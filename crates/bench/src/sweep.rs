//! Parameter sweeps, which run on ringkv only.

use anyhow::Result;

use crate::cluster::Cluster;
use crate::results::Part;
use crate::session::{Load, Session};

/// Value sizes, in steps of 16x.
const VALUE_BYTES: [usize; 5] = [16, 256, 4 << 10, 64 << 10, 1 << 20];
/// Client counts, in steps of 4x.
const CLIENTS: [usize; 6] = [1, 4, 16, 64, 256, 1024];
/// Partition counts, in steps of 4x.
const PARTITIONS: [u32; 4] = [64, 256, 1024, 4096];
/// Cache sizes as a fraction of the data size.
const CACHE_SHARES: [f64; 4] = [0.1, 0.3, 0.9, 2.7];
/// Client counts for the other sweeps. The value size sweep uses fewer clients, because nodes
/// reject requests that exceed their memory budget.
const CLIENTS_DEFAULT: usize = 64;
const CLIENTS_LARGE_VALUES: usize = 16;
/// Maximum size of the data set for each value size.
const DATA_BYTES_MAX: usize = 128 << 20;

/// Sweeps the value size. Each size gets a new cluster, so that small values do not pay for the
/// compaction of large values.
pub fn value_sizes(session: &mut Session) -> Result<()> {
    for value_bytes in VALUE_BYTES {
        let cluster = Cluster::ringkv(&session.config, &[])?;
        let keys = session.results.effort.keys.min((DATA_BYTES_MAX / value_bytes) as u64);
        let loads = puts_and_gets(CLIENTS_LARGE_VALUES, keys, value_bytes);
        session.preload(&cluster, &loads[0])?;
        for _ in 0..session.results.effort.rounds_alone {
            for load in &loads {
                session.measure(Part::ValueSize, &cluster, load, value_bytes as f64)?;
            }
        }
    }
    Ok(())
}

/// Sweeps the number of clients.
pub fn clients(session: &mut Session) -> Result<()> {
    let cluster = Cluster::ringkv(&session.config, &[])?;
    let keys = session.results.effort.keys;
    let loads = CLIENTS.map(|clients| puts_and_gets(clients, keys, 256));
    session.preload(&cluster, &loads[0][0])?;
    for _ in 0..session.results.effort.rounds_alone {
        for load in loads.iter().flatten() {
            session.measure(Part::Clients, &cluster, load, load.clients as f64)?;
        }
    }
    Ok(())
}

/// Sweeps the number of partitions, with a new cluster for each step.
pub fn partitions(session: &mut Session) -> Result<()> {
    for partitions in PARTITIONS {
        let cluster = Cluster::ringkv(&session.config, &["--partitions", &partitions.to_string()])?;
        let loads = puts_and_gets(CLIENTS_DEFAULT, session.results.effort.keys, 256);
        session.measure_idle(&cluster, Some(partitions))?;
        session.idle_share = session.results.idle.last().map_or(0.0, |idle| idle.processor_share);
        session.preload(&cluster, &loads[0])?;
        for _ in 0..session.results.effort.rounds_alone {
            for load in &loads {
                session.measure(Part::Partitions, &cluster, load, f64::from(partitions))?;
            }
        }
    }
    Ok(())
}

/// Sweeps the block cache size, restarting the nodes on the same data for each step.
pub fn caches(session: &mut Session) -> Result<()> {
    let mut cluster = Cluster::ringkv(&session.config, &[])?;
    let keys = session.results.effort.keys_of_data;
    let [put, get] = puts_and_gets(CLIENTS_DEFAULT, keys, 1000);
    session.preload(&cluster, &put)?;
    let data_bytes = (keys as usize * put.value_bytes) as f64;
    for share in CACHE_SHARES {
        let bytes = (data_bytes * share) as u64;
        cluster.restart(&["--", "--block-cache-bytes", &bytes.to_string()])?;
        // Warm the cache.
        session.load(&cluster, &get, session.results.effort.schedule())?;
        for _ in 0..session.results.effort.rounds_alone {
            session.measure(Part::Cache, &cluster, &get, share)?;
        }
    }
    Ok(())
}

fn puts_and_gets(clients: usize, keys: u64, value_bytes: usize) -> [Load; 2] {
    [("put", 0.0), ("get", 1.0)]
        .map(|(name, share)| Load { value_bytes, ..Load::small(name, share, clients, keys) })
}
