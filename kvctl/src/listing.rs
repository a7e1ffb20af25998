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
}

impl Listing {
    /// With `partial`, partitions without a leader are left out, and [`Listing::warn_of_missing`]
    /// names them.
    pub async fn begin(client: Client, scan: Scan, partial: bool) -> Self {
        let mut missing = None;
        if partial {
            // This saves a timeout for each partition, but the token may not allow it.
            let status = client.status().await;
            missing = Some(status.map(|it| it.availability.without_majority).unwrap_or_default());
        }
        Self { client, scan, page: Vec::new().into_iter(), missing }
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

    /// Prints which partitions were left out, if any.
    pub fn warn_of_missing(&self) {
        let numbers: Vec<u32> = self.missing.iter().flatten().map(|it| it.get()).collect();
        warn_of_missing(&numbers);
    }

    async fn fetch(&mut self) -> Result<Option<Vec<ListedKey>>, Failure> {
        loop {
            let skipped = self.missing.as_deref().unwrap_or_default();
            self.scan = std::mem::take(&mut self.scan).skip_partitions(skipped);
            let error = match self.client.next_page(&mut self.scan).await {
                Ok(page) => return Ok(page),
                Err(error) => error,
            };
            let problem = error.problem().filter(|it| it.code == ProblemCode::NoLeader);
            match (problem.and_then(|it| it.partition), &mut self.missing) {
                (Some(partition), Some(missing)) if !missing.contains(&partition) => {
                    missing.push(partition)
                }
                (Some(_), None) => {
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
