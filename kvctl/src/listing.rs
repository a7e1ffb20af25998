//! Lists keys for `scan` and `export`, optionally without the partitions that are unavailable.

use kvapi::{Client, ListedKey, ProblemCode, Scan};
use placement::PartitionId;

use crate::exit::Failure;
use crate::output;

/// A listing in progress.
#[derive(Debug)]
pub struct Listing {
    client: Client,
    scan: Scan,
    page: std::vec::IntoIter<ListedKey>,
    /// The skipped partitions, or `None` if skipping is not allowed.
    missing: Option<Vec<PartitionId>>,
    /// Whether a partial listing has met a lock that cannot be recovered.
    ignores_locks: bool,
}

impl Listing {
    /// With `partial`, partitions without a leader are left out, and stuck locks are ignored.
    /// [`Listing::warn_of_missing`] reports both.
    pub async fn begin(client: Client, scan: Scan, partial: bool) -> Self {
        let mut missing = None;
        if partial {
            // This saves a timeout for each partition, but the token may not allow it.
            let status = client.status().await;
            missing = Some(status.map(|it| it.availability.without_majority).unwrap_or_default());
        }
        Self { client, scan, page: Vec::new().into_iter(), missing, ignores_locks: false }
    }

    pub async fn next(&mut self) -> Result<Option<ListedKey>, Failure> {
        loop {
            if let Some(key) = self.page.next() {
                return Ok(Some(key));
            }
            let Some(keys) = self.fetch().await? else { return Ok(None) };
            self.page = keys.into_iter();
        }
    }

    /// Prints which partitions were left out, and whether locks were ignored.
    pub fn warn_of_missing(&self) {
        let numbers: Vec<u32> = self.missing.iter().flatten().map(|it| it.get()).collect();
        warn_of_missing(&numbers);
        if self.ignores_locks {
            output::note(
                "warning: some keys are locked by undecided transactions, so their values may be old",
            );
        }
    }

    async fn fetch(&mut self) -> Result<Option<Vec<ListedKey>>, Failure> {
        loop {
            let skipped = self.missing.as_deref().unwrap_or_default();
            let scan = std::mem::take(&mut self.scan).skip_partitions(skipped);
            self.scan = scan.ignore_stuck_locks(self.ignores_locks);
            let error = match self.client.next_page(&mut self.scan).await {
                Ok(page) => return Ok(page),
                Err(error) => error,
            };
            // An overloaded scan names a partition only if it has waited for a lock there.
            let cause = error.problem().and_then(|it| Some((it.code, it.partition?)));
            match (cause, &mut self.missing) {
                (Some((ProblemCode::NoLeader, partition)), Some(missing))
                    if !missing.contains(&partition) =>
                {
                    missing.push(partition)
                }
                (Some((ProblemCode::Overloaded, _)), Some(_)) if !self.ignores_locks => {
                    self.ignores_locks = true;
                }
                (Some((ProblemCode::NoLeader | ProblemCode::Overloaded, _)), None) => {
                    let hint =
                        "check `kvctl status`, or pass --partial to skip unavailable partitions";
                    return Err(Failure::from(error).with_hint(hint));
                }
                _ => return Err(error.into()),
            }
        }
    }
}

/// Warns that the keys of these partitions are missing, if there are any.
pub fn warn_of_missing(partitions: &[u32]) {
    let mut partitions = partitions.to_vec();
    partitions.sort_unstable();
    let numbers: Vec<String> = partitions.iter().map(ToString::to_string).collect();
    if !numbers.is_empty() {
        let count = output::count(numbers.len() as u64, "partition");
        output::note(&format!("warning: keys are missing from {count}: {}", numbers.join(", ")));
    }
}
