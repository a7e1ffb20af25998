//! Tests of machine-dependent defaults.

use super::{MACHINE, config};
use crate::config::{Config, Machine};

const GIB: u64 = 1 << 30;

/// In MiB: memory, block cache, memtables, write-ahead log, request bodies, responses.
fn sizes(config: &Config) -> [usize; 6] {
    let sizes = [
        config.memory_bytes,
        config.block_cache_bytes,
        config.memtable_bytes,
        config.wal_bytes_max,
        config.bodies_bytes_max,
        config.answers_bytes_max,
    ];
    sizes.map(|size| size.get() >> 20)
}

#[test]
fn sizes_follow_the_memory() {
    let table = [
        (GIB / 16, [128, 32, 16, 64, 32, 32]),
        (GIB, [1024, 256, 128, 192, 64, 64]),
        (4 * GIB, [4096, 1024, 512, 768, 256, 256]),
        (64 * GIB, [65_536, 16_384, 1024, 1024, 256, 256]),
    ];
    for (memory_bytes, want) in table {
        let config = Config::defaults(&Machine { memory_bytes, ..MACHINE }).check();
        assert_eq!(sizes(&config.expect("defaults are valid")), want);
    }
}

#[test]
fn jobs_follow_the_cpus_and_open_files_the_descriptor_limit() {
    for (cpus, jobs) in [(1, 3), (8, 4), (256, 16)] {
        assert_eq!(Config::defaults(&Machine { cpus, ..MACHINE }).background_jobs, jobs);
    }
    for (descriptors, files) in [(1024, 256), (65_536, 30_720), (u64::MAX, u16::MAX)] {
        assert_eq!(Config::defaults(&Machine { descriptors, ..MACHINE }).open_files_max, files);
    }
}

#[test]
fn shards_follow_the_cpus() {
    for (cpus, shards) in [(1, 1), (7, 1), (8, 2), (32, 8), (256, 16)] {
        assert_eq!(Config::defaults(&Machine { cpus, ..MACHINE }).core_shards().get(), shards);
    }
    assert_eq!(config(&["--shards=64"], &[], None).core_shards().get(), 64);
    let error = super::load_from(&["--shards=70000"], &[], None).expect_err("there are too many");
    assert!(error.to_string().contains("at most 64"), "{error}");
}

#[test]
fn a_cpu_request_replaces_the_cpus_of_the_host() {
    let sized = |cpus: &str| {
        let config = config(&[], &[("KVNODE_CPUS", cpus)], None);
        let arenas = config.malloc_arenas(&MACHINE);
        (config.shards, config.background_jobs, config.network_threads(), arenas)
    };
    assert_eq!(sized("0"), (4, 8, None, 4));
    assert_eq!(sized("1"), (1, 3, Some(1), 1));
    assert_eq!(sized("8"), (2, 4, Some(8), 2));
    assert_eq!(config(&["--cpus=8", "--worker-threads=3"], &[], None).network_threads(), Some(3));
}

#[test]
fn the_memory_caps_the_malloc_arenas() {
    for (memory_bytes, arenas) in [(GIB / 2, 1), (2 * GIB, 1), (8 * GIB, 4), (256 * GIB, 24)] {
        let machine = Machine { cpus: 96, memory_bytes, ..MACHINE };
        assert_eq!(Config::defaults(&machine).malloc_arenas(&machine), arenas);
    }
}

#[test]
fn nodes_on_one_machine_divide_it() {
    let shared = config(&[], &[("KVNODE_NODES_PER_MACHINE", "2")], None);
    assert_eq!((sizes(&shared), shared.background_jobs), ([8192, 2048, 1024, 1024, 256, 256], 4));
}

#[test]
fn explicit_settings_win_and_other_defaults_follow_them() {
    let flags = ["--memory-bytes=2GiB", "--nodes-per-machine=4", "--background-jobs=1"];
    let file = "memtable_bytes = '64MiB'\ncompaction_bytes_per_second = '8MiB'";
    let given = config(&flags, &[("KVNODE_BODIES_BYTES_MAX", "300MiB")], Some(file));
    assert_eq!(sizes(&given), [2048, 512, 64, 96, 300, 128]);
    let storage = given.storage_settings();
    assert_eq!((storage.background_jobs, storage.compaction_bytes_per_second), (1, 8 << 20));
}

#[test]
fn budgets_beyond_the_memory_cause_a_warning() {
    assert_eq!(config(&[], &[], None).memory_warning(&MACHINE), None);
    let warning = config(&["--block-cache-bytes=16GiB"], &[], None).memory_warning(&MACHINE);
    assert!(
        warning.expect("it does not fit").contains("17920MiB, but the process may use 16384MiB")
    );
}

#[test]
fn the_store_the_peers_and_the_clients_share_the_descriptor_limit() {
    let shares = |descriptors, change: fn(&mut Config)| {
        let mut config = Config::defaults(&Machine { descriptors, ..MACHINE });
        change(&mut config);
        let shares = config.descriptor_shares(descriptors);
        (shares.store, shares.clients_per_port, shares.peers_and_other)
    };
    assert_eq!(shares(1024, |_| {}), (256, 512, 256));
    assert_eq!(shares(1024, |it| it.redis_addr = Some(it.client_addr)), (256, 256, 256));
    assert_eq!(shares(1024, |it| it.open_files_max = 4096), (512, 256, 256));
    assert_eq!(shares(65_536, |_| {}), (30_720, 4096, 30_720));
}
