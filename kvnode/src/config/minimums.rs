//! Raises sizes and rates whose unit was forgotten, such as `40` for `40MiB`.
//!
//! With such a value the node would spin, hang or crawl. Earlier releases started with it, so it is
//! not an error. Values from a setting's minimum up are used as they are.

use super::declare::Config;
use super::value::ByteSize;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const LOG_BYTES_MIN: usize = KIB;

impl Config {
    /// Whether [`Config::raise_tiny_sizes`] will raise `log_retain_bytes_max`.
    pub(super) fn is_log_retention_tiny(&self) -> bool {
        (1..LOG_BYTES_MIN).contains(&self.log_retained().get())
    }

    /// Raises the settings that are below their minimum. Returns a warning for each.
    #[must_use]
    pub fn raise_tiny_sizes(&mut self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut raise = |name: &str, value: &mut ByteSize, minimum: usize, raised: usize| {
            let given = value.get();
            // Where 0 is allowed, it means no limit.
            if (1..minimum).contains(&given) {
                *value = ByteSize::of(raised);
                let minimum = ByteSize::of(minimum);
                let example = if given < 64 * KIB { given } else { raised / MIB };
                warnings.push(format!(
                    "raised {name} from {given} bytes to {value}, because the minimum is \
                     {minimum}: if the unit is missing, write it as in \"{example}MiB\""
                ));
            }
        };
        let rate = &mut self.compaction_bytes_per_second;
        raise("compaction_bytes_per_second", rate, 64 * KIB, 16 * MIB);
        raise("memtable_bytes", &mut self.memtable_bytes, MIB, 16 * MIB);
        raise("wal_bytes_max", &mut self.wal_bytes_max, 64 * KIB, 64 * MIB);
        raise("block_cache_bytes", &mut self.block_cache_bytes, KIB, 32 * MIB);
        let retain = self.log_truncate_bytes.get().max(16 * MIB);
        if let Some(retained) = &mut self.log_retain_bytes_max {
            raise("log_retain_bytes_max", retained, LOG_BYTES_MIN, retain);
        }
        let truncate = self.log_retained().get().min(64 * KIB);
        raise("log_truncate_bytes", &mut self.log_truncate_bytes, LOG_BYTES_MIN, truncate);
        warnings
    }
}
