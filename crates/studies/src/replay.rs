//! Feeds all samples of a workload into a tally, in parallel.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use placement::simulate::{PartitionLoads, Sample, Tally};

use super::key_file::KeyFile;
use super::workload::Synthetic;
use crate::{Error, Observer, Total};

/// The source of the samples.
#[derive(Clone, Debug)]
pub enum Source {
    /// Generated keys.
    Synthetic(Synthetic),
    /// A file of keys; each pass reads it again.
    File(std::path::PathBuf),
}

/// A sample source, and the number of threads that process it.
#[derive(Clone, Debug)]
pub struct Replay {
    pub source: Source,
    /// Number of threads, at least one.
    pub threads: usize,
}

impl Replay {
    /// Returns the number of keys without another pass: the number of generated keys, or the count
    /// in `loads` from an earlier pass over the file.
    pub fn key_count(&self, loads: &PartitionLoads) -> u64 {
        match &self.source {
            Source::Synthetic(synthetic) => synthetic.count(),
            Source::File(_) => loads.total().keys,
        }
    }

    /// Folds all samples into one clone of `empty` per thread, and merges the tallies. `what`
    /// labels the progress, such as `checked`.
    pub fn run<T: Tally + Clone + Send>(
        &self,
        what: &'static str,
        empty: &T,
        observer: &dyn Observer,
    ) -> Result<T, Error> {
        match &self.source {
            Source::Synthetic(synthetic) => {
                let progress = observer.start(Total::Items(synthetic.samples()), what);
                let next = AtomicU64::new(0);
                self.on_all_threads(empty, |tally| {
                    let chunk = next.fetch_add(1, Ordering::Relaxed);
                    if chunk >= synthetic.chunks() {
                        return Ok(false);
                    }
                    progress(synthetic.visit(chunk, |sample| tally.add(sample)));
                    Ok(true)
                })
            }
            Source::File(path) => {
                let file = KeyFile::open(path)?;
                let progress = observer.start(Total::Bytes(file.bytes()), what);
                self.on_all_threads(empty, |tally| {
                    let bytes = file.visit_batch(|sample| tally.add(sample))?;
                    Ok(bytes.map(&progress).is_some())
                })
            }
        }
    }

    /// Calls `step` on each thread until it returns false, and merges the threads' tallies.
    fn on_all_threads<T: Tally + Clone + Send>(
        &self,
        empty: &T,
        step: impl Fn(&mut T) -> Result<bool, Error> + Sync,
    ) -> Result<T, Error> {
        let work = |mut tally: T| {
            while step(&mut tally)? {}
            Ok::<T, Error>(tally)
        };
        let work = &work;
        thread::scope(|scope| {
            let threads: Vec<_> = (0..self.threads.max(1))
                .map(|_| {
                    let tally = empty.clone();
                    scope.spawn(move || work(tally))
                })
                .collect();
            let mut sum = empty.clone();
            for thread in threads {
                sum.merge(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(sum)
        })
    }
}

/// A tally that forwards only a fraction of the keys. Keys are selected by hash, so the selection
/// does not depend on their order.
#[derive(Clone, Debug)]
pub struct Sampled<T> {
    /// The tally that receives the selected keys.
    pub tally: T,
    threshold: u64,
}

impl<T> Sampled<T> {
    /// Creates a sampler that forwards about `wanted` out of `keys` keys.
    pub fn new(tally: T, wanted: u64, keys: u64) -> Self {
        let fraction = wanted as f64 / keys.max(1) as f64;
        // The cast saturates, so a fraction of one or more selects every key.
        Self { tally, threshold: (fraction * u64::MAX as f64) as u64 }
    }
}

impl<T: Tally> Tally for Sampled<T> {
    fn add(&mut self, sample: &Sample) {
        // The upper bits of the hash select the partition, so mix them with the lower bits first.
        let drawn = (sample.hash ^ (sample.hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        if sample.load.keys > 0 && drawn <= self.threshold {
            self.tally.add(sample);
        }
    }

    fn merge(&mut self, other: Self) {
        self.tally.merge(other.tally);
    }
}

#[cfg(test)]
mod tests {
    use placement::PartitionBits;

    use super::super::workload::{Keys, Sizes};
    use super::*;

    struct Silent;

    impl Observer for Silent {
        fn start(&self, _: Total, _: &'static str) -> crate::Counter {
            Box::new(drop)
        }
    }

    #[test]
    fn the_result_does_not_depend_on_the_number_of_threads() {
        let sizes = Sizes::LogNormal(300.0, 1.5);
        let synthetic = Synthetic::new(3, 300_000, Keys::Zipf(0.99), sizes).expect("valid");
        let bits = PartitionBits::new(6).expect("few");
        let run = |threads| {
            let source = Source::Synthetic(synthetic.clone());
            Replay { source, threads }
                .run("", &PartitionLoads::new(bits), &Silent)
                .expect("synthetic")
        };
        assert_eq!(run(1), run(5));
        assert_eq!(run(1).total().keys, 300_000);
    }
}
