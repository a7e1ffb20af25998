//! The table of features, and the sizes at which each is measured.
//!
//! A threshold is a size at which a node or a client changes its method. When you add one to the
//! product, add it here. A limit beyond which requests are rejected is no threshold.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use self::Threshold::{Items, TotalBytes, ValueBytes};
use super::clients::Interface::{self, Http, Kvctl, Python, Redis, Rust};
use super::job::Shape::{Atomic, Batch, Single};
use super::job::{Job, Op, Pipeline, Shape, Size, Work};

/// The sizes that a seed can draw, in thousandths of the usual size or of a threshold. Some
/// thresholds count a record's header, so the sizes keep a distance.
const USUAL: Range<usize> = 800..1001;
const BELOW: Range<usize> = 800..950;
const ABOVE: Range<usize> = 1050..1250;
/// The total size of the values at a threshold for one value's size.
const THRESHOLD_BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Feature {
    pub name: &'static str,
    pub work: Work,
    pub interfaces: &'static [Interface],
    pub setting: Setting,
    /// A feature that does the same work in another way, and so should cost about the same.
    pub neighbor: Option<&'static str>,
    pub has_peers: bool,
    /// Whether the work uses only a part of each value, so that its size should not matter.
    pub is_partial: bool,
    usual: Size,
    /// Whether ten times the usual size means larger values instead of more items.
    grows_values: bool,
    thresholds: &'static [Threshold],
}

/// The circumstances of a feature's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    Plain,
    OneTag,
    /// The keys have a limit that is never reached: a flag of `kvctl limit set`, and its value.
    Limit(&'static str, &'static str),
    ManyPartitions,
    /// The cluster has no other keys.
    Alone,
}

/// The cluster on which a row is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Shared,
    ManyPartitions,
    Alone { keys: usize },
}

#[derive(Clone, Copy, Debug)]
enum Threshold {
    Items(usize),
    ValueBytes(usize),
    TotalBytes(usize),
}

/// A size at which a feature is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    pub size: Size,
    /// The usual size for ten times that, or the size below a threshold for the one above it.
    pub smaller: Option<Size>,
    pub is_at_threshold: bool,
}

const ALL: &[Interface] = &[Http, Redis, Rust, Python, Kvctl];
const CLIENTS: &[Interface] = &[Http, Redis, Rust, Python];
const NATIVE: &[Interface] = &[Http, Rust, Python, Kvctl];
const LIBRARIES: &[Interface] = &[Rust, Python];

/// A value is stored in a blob file.
const BLOB: Threshold = ValueBytes(4 << 10);
/// A call needs a request of its own, and a part of a value is read on the leader.
const LARGE_VALUE: Threshold = ValueBytes(16 << 10);
/// A command counts as large for admission.
const LARGE_COMMAND: Threshold = ValueBytes(64 << 10);
/// A change of a value is logged as a patch.
const PATCH: Threshold = ValueBytes(1 << 10);
/// The mean sizes that grouped reads and a pipeline's replies allow for.
const GROUPED_VALUE: Threshold = ValueBytes(1280);
const GROUPED_REPLY: Threshold = ValueBytes(2 << 10);
/// The size of a batch, and of a page of keys or events.
const BATCH: Threshold = Items(1000);
/// The clients pace a batch.
const PACED: Threshold = Items(200);
/// A transaction takes a latch, and prefetches by a sample of its keys.
const LATCH: Threshold = Items(16);
/// A pipeline counts as long, and its commands on one key need another log entry.
const LONG_PIPELINE: Threshold = Items(64);
const RUN: Threshold = Items(256);
/// A transaction's reads need a budget, and a snapshot's reads count as large.
const READ_BUDGET: Threshold = TotalBytes(64 << 10);
const LARGE_READ: Threshold = TotalBytes(1 << 20);
/// The writes that share a command, and the input that a connection plans at once.
const GROUP: Threshold = TotalBytes(256 << 10);
/// A scan counts as large, and needs another page.
const LARGE_SCAN: Threshold = TotalBytes(128 << 10);
const PAGE: Threshold = TotalBytes(4 << 20);

const RATE_LIMIT: Setting = Setting::Limit("--writes", "1000000");
const READ_LIMIT: Setting = Setting::Limit("--reads", "1000000");
const QUOTA: Setting = Setting::Limit("--bytes", "100GiB");

const STRINGS: Pipeline =
    Pipeline { setup: Some("SET $key $value"), before: &[], each: &[], after: &[] };
const HASHES: Pipeline = Pipeline { setup: Some("HSET $key $fields"), ..STRINGS };
const MULTI: Pipeline = Pipeline { before: &["MULTI"], after: &["EXEC"], ..STRINGS };
const READ_ALL: &str =
    "EVAL for\t_,key\tin\tipairs(KEYS)\tdo\tredis.call('GET',key)\tend $count $keys";
const READ_ONE: &str = "EVAL return\tredis.call('GET',KEYS[1]) 1 $key";
const WRITE_ONE: &str = "EVAL return\tredis.call('SET',KEYS[1],ARGV[1]) 1 $key $value";
const ORDERED: Work = Work::Scan { by_partition: false };
const UNORDERED: Work = Work::Scan { by_partition: true };

/// The watches come last on their cluster, because partitions keep recording events after a watch.
#[rustfmt::skip]
pub const FEATURES: &[Feature] = &[
    single("get", Op::Get, ALL).across(&[BLOB, LARGE_VALUE]),
    single("put", Op::Put, ALL).across(&[BLOB, LARGE_VALUE, LARGE_COMMAND]),
    single("delete", Op::Delete, ALL),
    single("counter", Op::Increment, CLIENTS).like("put"),
    single("ttl", Op::PutWithTtl, ALL).like("put"),
    single("touch", Op::Touch, CLIENTS).like("put"),
    new("lock", Work::Lock, CLIENTS).sized(5, 16),

    single("append", Op::Append, CLIENTS).partial(),
    single("head", Op::Head, CLIENTS).partial(),
    single("range", Op::Range, &[Http, Redis]).partial().across(&[LARGE_VALUE]),
    each("setrange", STRINGS, &["SETRANGE $key 7 $part", "SETRANGE $key 7 other"]).partial().across(&[PATCH]),
    each("hget", HASHES, &["HGET $key f0"]).partial().across(&[LARGE_VALUE]),
    each("hset", HASHES, &["HSET $key f0 $part", "HSET $key f0 other"]).partial().across(&[PATCH]),

    keys("batch-get", Op::Get, Batch, NATIVE).across(&[GROUPED_VALUE, PACED]),
    keys("batch-get-large", Op::Get, Batch, CLIENTS).sized(8, 100_000),
    keys("batch-put", Op::Put, Batch, ALL).across(&[PACED]),
    keys("batch-put-large", Op::Put, Batch, CLIENTS).sized(4, 100_000),
    keys("batch-put-tag", Op::Put, Batch, &[Http]).with(Setting::OneTag).across(&[GROUP]),
    keys("batch-put-limit", Op::Put, Batch, &[Http]).with(RATE_LIMIT).like("batch-put"),
    keys("batch-put-quota", Op::Put, Batch, &[Http]).with(QUOTA).like("batch-put"),
    keys("batch-delete", Op::Delete, Batch, CLIENTS),
    keys("batch-counter", Op::Increment, Batch, CLIENTS).like("batch-put"),
    keys("batch-ttl", Op::PutWithTtl, Batch, CLIENTS).like("batch-put"),

    keys("pipeline-get", Op::Get, Batch, &[Redis]).across(&[GROUPED_VALUE, GROUPED_REPLY, LONG_PIPELINE, BATCH]),
    keys("pipeline-get-limit", Op::Get, Batch, &[Redis]).with(READ_LIMIT).like("pipeline-get"),
    keys("pipeline-set", Op::Put, Batch, &[Redis]).across(&[LONG_PIPELINE, GROUP, BATCH]),
    keys("pipeline-set-limit", Op::Put, Batch, &[Redis]).with(RATE_LIMIT).like("pipeline-set"),
    keys("pipeline-set-quota", Op::Put, Batch, &[Redis]).with(QUOTA).like("pipeline-set"),
    keys("pipeline-incr-tag", Op::Increment, Batch, &[Redis]).with(Setting::OneTag).across(&[RUN]),

    keys("mget", Op::Get, Atomic, &[Redis]).across(&[BATCH, READ_BUDGET, LARGE_READ]),
    keys("mget-many", Op::Get, Atomic, &[Redis]).sized(1000, 100),
    keys("mget-tag", Op::Get, Atomic, &[Redis]).with(Setting::OneTag).across(&[BATCH]).like("mget"),
    keys("exists", Op::Head, Atomic, &[Redis]).across(&[BATCH]).like("mget"),
    keys("mset", Op::Put, Atomic, &[Redis]).across(&[LATCH, BATCH]),
    keys("del", Op::Delete, Atomic, &[Redis]).across(&[BATCH]),

    keys("txn-get", Op::Get, Atomic, NATIVE).across(&[READ_BUDGET, LARGE_READ]),
    keys("txn-put", Op::Put, Atomic, NATIVE).across(&[LATCH]),
    keys("txn-put-tag", Op::Put, Atomic, &[Http]).with(Setting::OneTag).like("txn-put"),
    new("transact", Work::Transact, LIBRARIES).sized(50, 256),
    each("multi-get", MULTI, &["GET $key"]).across(&[LATCH]).like("mget"),
    each("multi-set", MULTI, &["SET $key $value"]).like("mset"),
    once("watch-keys", &["WATCH $keys", "UNWATCH"]).like("mget"),
    once("script-get", &[READ_ALL]).across(&[LATCH]).like("mget"),
    each("multis-get", STRINGS, &["MULTI", "GET $key", "EXEC"]).sized(10, 256),
    each("multis-get-tag", STRINGS, &["MULTI", "GET $key", "EXEC"]).sized(10, 256).with(Setting::OneTag).like("multis-get"),
    each("scripts-get", STRINGS, &[READ_ONE]).sized(10, 256),
    each("scripts-get-tag", STRINGS, &[READ_ONE]).sized(10, 256).with(Setting::OneTag).like("scripts-get"),
    each("scripts-set-tag", STRINGS, &[WRITE_ONE]).sized(20, 256).with(Setting::OneTag).like("pipeline-incr-tag"),

    new("scan", ORDERED, NATIVE).across(&[BATCH, LARGE_SCAN, PAGE]),
    new("scan-tag", ORDERED, &[Http]).with(Setting::OneTag).like("scan"),
    new("delete-prefix", Work::DeletePrefix, &[Kvctl]).across(&[BATCH]),
    new("watch", Work::Watch, NATIVE),
    new("watch-resume", Work::Resume, &[Http]).sized(60, 16),

    new("wide-scan", ORDERED, &[Http]).wide(),
    new("wide-partition-scan", UNORDERED, NATIVE).wide().like("wide-scan"),
    new("wide-scan-match", UNORDERED, &[Redis]).wide().like("wide-scan"),
    once("wide-keys", &["KEYS $prefix*"]).wide().like("wide-scan"),

    once("dbsize", &["DBSIZE"]).alone(),
    new("du", Work::Kvctl(&["du", "$prefix"]), &[Kvctl]).alone(),
    new("export", Work::Kvctl(&["export", "-", "$prefix"]), &[Kvctl]).alone().like("backup"),
    new("backup", Work::Backup, &[Kvctl]).alone(),
    new("restore", Work::Restore, &[Kvctl]).alone(),
    new("scrub", Work::Kvctl(&["scrub"]), &[Kvctl]).alone().like("backup"),
    new("import", Work::Import, &[Kvctl]).alone().like("restore"),
    new("mirror", Work::Mirror, &[Kvctl]).alone().like("restore"),
];

const fn new(name: &'static str, work: Work, interfaces: &'static [Interface]) -> Feature {
    Feature {
        name,
        work,
        interfaces,
        setting: Setting::Plain,
        neighbor: None,
        has_peers: true,
        is_partial: false,
        usual: Size { items: 100, value_bytes: 256 },
        grows_values: false,
        thresholds: &[],
    }
}

const fn keys(
    name: &'static str,
    op: Op,
    shape: Shape,
    interfaces: &'static [Interface],
) -> Feature {
    new(name, Work::Keys(op, shape), interfaces)
}

const fn single(name: &'static str, op: Op, interfaces: &'static [Interface]) -> Feature {
    Feature { grows_values: true, ..keys(name, op, Single, interfaces).sized(12, 256) }
}

const fn each(name: &'static str, frame: Pipeline, each: &'static [&'static str]) -> Feature {
    new(name, Work::Commands(Pipeline { each, ..frame }), &[Redis])
}

const fn once(name: &'static str, before: &'static [&'static str]) -> Feature {
    new(name, Work::Commands(Pipeline { before, ..STRINGS }), &[Redis])
}

impl Feature {
    const fn sized(self, items: usize, value_bytes: usize) -> Self {
        Self { usual: Size { items, value_bytes }, ..self }
    }

    const fn across(self, thresholds: &'static [Threshold]) -> Self {
        Self { thresholds, ..self }
    }

    const fn with(self, setting: Setting) -> Self {
        Self { setting, ..self }
    }

    const fn like(self, neighbor: &'static str) -> Self {
        Self { neighbor: Some(neighbor), ..self }
    }

    const fn partial(self) -> Self {
        Self { is_partial: true, grows_values: true, ..self.sized(12, 50_000) }
    }

    const fn wide(self) -> Self {
        self.sized(20, 256).with(Setting::ManyPartitions)
    }

    const fn alone(self) -> Self {
        Self { has_peers: false, ..self.sized(3000, 256).with(Setting::Alone) }
    }

    /// Returns the usual size, ten times that, and a size on each side of each threshold. The sizes
    /// depend on the seed and on their nominal values, so that neighbors get the same.
    pub fn points(&self, seed: u64) -> Vec<Point> {
        let Size { items, value_bytes } = self.usual;
        let usual = Size { items: draw(seed, items, USUAL), value_bytes };
        let large = match self.grows_values {
            true => Size { value_bytes: 10 * value_bytes, ..usual },
            false => Size { items: 10 * usual.items, ..usual },
        };

        let mut points = pair(usual, large, false).to_vec();
        for threshold in self.thresholds {
            let size = |range| match *threshold {
                Items(items) => Size { items: draw(seed, items, range), ..usual },
                ValueBytes(bytes) => Size {
                    items: large.items.min(THRESHOLD_BYTES_MAX / bytes),
                    value_bytes: draw(seed, bytes, range),
                },
                TotalBytes(bytes) => {
                    Size { value_bytes: draw(seed, bytes, range) / usual.items, ..usual }
                }
            };
            points.extend(pair(size(BELOW), size(ABOVE), true));
        }
        points
    }

    pub fn stage(&self, size: Size) -> Stage {
        match self.setting {
            Setting::Plain | Setting::OneTag | Setting::Limit(..) => Stage::Shared,
            Setting::ManyPartitions => Stage::ManyPartitions,
            Setting::Alone => Stage::Alone { keys: size.items },
        }
    }

    pub fn job(&self, size: Size) -> Job {
        let name = if self.setting == Setting::Alone { "alone" } else { self.name };
        let name = format!("{name}-{}-{}", size.items, size.value_bytes);

        let is_tag = self.setting == Setting::OneTag;
        let prefix = if is_tag { format!("{{{name}}}/") } else { format!("{name}/") };
        Job::new(self.work, prefix, size)
    }
}

fn pair(smaller: Size, larger: Size, is_at_threshold: bool) -> [Point; 2] {
    [
        Point { size: smaller, smaller: None, is_at_threshold },
        Point { size: larger, smaller: Some(smaller), is_at_threshold },
    ]
}

/// Returns a number of thousandths of `nominal`, rounded away from it.
fn draw(seed: u64, nominal: usize, thousandths: Range<usize>) -> usize {
    let mut hasher = DefaultHasher::new();
    (seed, nominal, &thousandths).hash(&mut hasher);

    let drawn = thousandths.start + hasher.finish() as usize % thousandths.len();
    if drawn > 1000 { (nominal * drawn).div_ceil(1000) } else { nominal * drawn / 1000 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_draws_a_size_on_each_side_of_every_threshold() {
        for (feature, seed) in FEATURES.iter().flat_map(|it| (0..50).map(move |seed| (it, seed))) {
            let points = feature.points(seed);
            assert!(points.iter().all(|it| it.size.items > 0 && it.size.value_bytes > 0));

            for (index, threshold) in feature.thresholds.iter().enumerate() {
                let is_above = |Point { size, .. }: Point| match *threshold {
                    Items(items) => size.items > items,
                    ValueBytes(bytes) => size.value_bytes > bytes,
                    TotalBytes(bytes) => size.items * size.value_bytes > bytes,
                };
                let sides = [points[2 * index + 2], points[2 * index + 3]].map(is_above);
                assert_eq!(sides, [false, true], "{} {threshold:?} {seed}", feature.name);
            }
        }
    }

    #[test]
    fn operations_on_keys_are_compared_through_the_same_interface() {
        for feature in FEATURES.iter().filter(|it| matches!(it.work, Work::Keys(..))) {
            let neighbor = FEATURES.iter().find(|it| Some(it.name) == feature.neighbor);
            let offered = neighbor.unwrap_or(feature).interfaces;
            assert!(feature.interfaces.iter().all(|it| offered.contains(it)), "{}", feature.name);
        }
    }

    #[test]
    fn names_are_unique_and_neighbors_exist() {
        let count = |name| FEATURES.iter().filter(|it| it.name == name).count();
        for feature in FEATURES {
            assert_eq!(count(feature.name), 1, "{}", feature.name);
            assert_eq!(feature.neighbor.map_or(1, count), 1, "{}", feature.name);
        }
    }
}
