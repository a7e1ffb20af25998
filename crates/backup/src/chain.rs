//! The change files of one cluster. In nested results, the inner error is damage to one file.

use std::collections::{BTreeMap, BTreeSet};

use backup_format::changes::{
    Base, ChangeFile, PartName, PartRef, PartitionProgress, Point, Run, RunBuffer,
};
use backup_format::layout::{CHANGES, is_hex};
use backup_format::{ChunkError, Manifest};

use crate::error::TargetFault;
use crate::target::TargetFile;
use crate::tasks::run_blocking;
use crate::{Error, State, Target};

const NUMBER_DIGITS: usize = 12;
/// The suffix of an empty file that marks a point as corrupt.
pub const DAMAGED: &str = ".damaged";
/// Empty files named `LAST.pruned-FIRST` mark pruned spans. Later points may still need some of their files.
const PRUNED: &str = ".pruned-";

#[derive(Clone, Debug)]
pub(crate) struct Chain {
    pub target: Target,
    pub cluster: String,
}

/// The files of a chain at one time.
#[derive(Debug)]
pub(crate) struct Listing {
    pub chain: Chain,
    pub files: BTreeMap<u64, TargetFile>,
    pub damaged: BTreeSet<u64>,
    /// The first number of each pruned span, by its last number.
    pub pruned: BTreeMap<u64, u64>,
}

impl Chain {
    pub async fn all(target: &Target) -> Result<Vec<Self>, Error> {
        let mut clusters = target.children(CHANGES).await?.directories;
        clusters.retain(|it| is_hex(&it.replace('-', ""), 32));
        clusters.sort();
        Ok(clusters.into_iter().map(|cluster| Self { target: target.clone(), cluster }).collect())
    }

    pub fn path(&self, number: u64) -> String {
        format!("{CHANGES}/{}/{number:0NUMBER_DIGITS$}", self.cluster)
    }

    pub fn pruned_path(&self, first: u64, last: u64) -> String {
        format!("{}{PRUNED}{first}", self.path(last))
    }

    pub fn part_path(&self, PartName { number, id }: PartName) -> String {
        format!("{CHANGES}/{}/parts/{number:0NUMBER_DIGITS$}-{id}", self.cluster)
    }

    pub async fn list(&self) -> Result<Listing, Error> {
        let mut files = BTreeMap::new();
        let mut damaged = BTreeSet::new();
        let mut pruned = BTreeMap::new();

        for file in self.target.list(&format!("{CHANGES}/{}", self.cluster)).await? {
            match split_number(&file.name) {
                Some((number, "")) => files.extend([(number, file)]),
                Some((number, DAMAGED)) => damaged.extend([number]),
                Some((last, rest)) => pruned.extend(
                    rest.strip_prefix(PRUNED).and_then(|it| Some((last, it.parse::<u64>().ok()?))),
                ),
                None => {}
            }
        }
        Ok(Listing { chain: self.clone(), files, damaged, pruned })
    }

    /// Returns the size of each part.
    pub async fn list_parts(&self) -> Result<BTreeMap<PartName, u64>, Error> {
        let files = self.target.list(&format!("{CHANGES}/{}/parts", self.cluster)).await?;

        let parts = files.into_iter().filter_map(|file| {
            let (number, rest) = split_number(&file.name)?;
            let id = rest.strip_prefix('-')?.parse().ok()?;
            Some((PartName { number, id }, file.bytes))
        });
        Ok(parts.collect())
    }

    /// Tells all commands that a point, and the later points on its base, cannot be restored.
    pub async fn mark_damaged(&self, number: u64) -> Result<(), Error> {
        self.target.write(&(self.path(number) + DAMAGED), bytes::Bytes::new()).await
    }

    pub async fn read(&self, number: u64) -> Result<Result<ChangeFile, String>, Error> {
        let path = self.path(number);
        Ok(self.decode(&path, ChangeFile::decode).await?.and_then(|file| {
            let is_in_place = (file.point.number, &file.point.cluster) == (number, &self.cluster);
            is_in_place.then_some(file).ok_or_else(|| format!("{path}: the file was renamed"))
        }))
    }

    pub async fn read_part(&self, part: PartRef) -> Result<Result<Vec<Run>, String>, Error> {
        let naming = self.target.naming();
        self.decode(&self.part_path(part.name()), move |file| part.unpack(file, naming)).await
    }

    pub async fn write_part(&self, number: u64, runs: RunBuffer) -> Result<PartRef, Error> {
        let naming = self.target.naming();
        let (part, bytes) = run_blocking(move || runs.into_part(number, naming)).await?;
        self.target.write(&self.part_path(part.name()), bytes).await.map(|()| part)
    }

    pub fn progress(&self, file: &ChangeFile) -> Result<Vec<PartitionProgress>, Error> {
        file.progress()
            .map_err(|error| Error::other(format!("{}: {error}", self.path(file.point.number))))
    }

    async fn decode<T: Send + 'static>(
        &self,
        path: &str,
        decode: impl FnOnce(&[u8]) -> Result<T, ChunkError> + Send + 'static,
    ) -> Result<Result<T, String>, Error> {
        let read = self.target.try_read(path).await?;
        let path = self.target.path(path);
        match read {
            Ok(Some(file)) => match run_blocking(move || decode(&file)).await? {
                Err(ChunkError::Format) => {
                    Err(Error::other(format!("{}/{path} needs a newer kvctl", self.target)))
                }
                decoded => Ok(decoded.map_err(|error| format!("{path}: {error}"))),
            },
            Ok(None) => Ok(Err(format!("{path}: the file is missing"))),
            Err(error) if error.target_fault == Some(TargetFault::Denied) => Err(error),
            Err(error) => Ok(Err(error.message)),
        }
    }
}

impl Listing {
    pub fn next_number(&self) -> u64 {
        self.files
            .keys()
            .last()
            .max(self.damaged.last())
            .max(self.pruned.keys().last())
            .map_or(0, |it| it + 1)
    }

    /// Returns whether a file is missing, or known to be damaged.
    pub fn is_broken(&self, number: u64) -> bool {
        !self.files.contains_key(&number) || self.damaged.contains(&number)
    }

    /// Returns when a file was written. The next file stands in for a missing file.
    pub fn written_ms(&self, number: u64) -> u64 {
        self.files.range(number..).next().map_or(u64::MAX, |(_, file)| file.modified_ms)
    }

    /// Returns the newest readable file with a lower number.
    pub async fn before(&self, end: u64) -> Result<Option<ChangeFile>, Error> {
        for (number, _) in self.files.range(..end).rev() {
            if let Ok(file) = self.chain.read(*number).await? {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    /// Returns the last point of each span that has not been pruned, oldest first and without its parts.
    pub async fn spans(&self) -> Result<Vec<Point>, Error> {
        let mut spans = Vec::new();
        let mut end = u64::MAX;

        while let Some(ChangeFile { point, .. }) = self.before(end).await? {
            end = point.span.number;

            let is_pruned =
                self.pruned.range(point.number..).any(|(_, first)| *first <= point.number);
            if !is_pruned {
                spans.push(Point { parts: Vec::new(), images: Vec::new(), ..point });
            }
        }

        spans.reverse();
        Ok(spans)
    }

    /// Finds the last readable file in a range that is early enough, by bisection.
    pub async fn search(
        &self,
        mut numbers: std::ops::Range<u64>,
        is_early: impl Fn(&ChangeFile) -> bool,
    ) -> Result<Option<ChangeFile>, Error> {
        let mut found = None;
        while !numbers.is_empty() {
            let middle = numbers.start.midpoint(numbers.end);
            match self.before(middle + 1).await?.filter(|it| it.point.number >= numbers.start) {
                Some(file) if !is_early(&file) => numbers.end = file.point.number,
                file => (found, numbers.start) = (file.or(found), middle + 1),
            }
        }
        Ok(found)
    }

    /// Returns where the changes after a backup start, or `None` if the point cannot build on that backup.
    pub async fn locate(
        &self,
        name: &str,
        manifest: &Manifest,
        point: &Point,
        progress: &[PartitionProgress],
    ) -> Result<Option<Base>, Error> {
        let is_earlier = |(it, progress): (&backup_format::PartitionPoint, &PartitionProgress)| {
            it.version <= progress.version || point.stale_partitions.contains(&it.partition)
        };
        let is_suitable = manifest.cluster == point.cluster
            && manifest.has_cluster_time
            && State::if_intact(manifest) == State::Complete
            && manifest.partitions.len() == progress.len()
            && manifest.partitions.iter().zip(progress).all(is_earlier);
        if !is_suitable {
            return Ok(None);
        }

        let is_included = |file: &ChangeFile| {
            file.progress().is_ok_and(|it| {
                it.iter()
                    .zip(&manifest.partitions)
                    .all(|(read, saved)| read.version <= saved.version)
            })
        };
        let last =
            self.search(point.history.first..point.number, is_included).await?.map(|it| it.point);

        Ok(last.map(|it| Base {
            name: name.to_owned(),
            after: it.number,
            records_total: it.records_total,
        }))
    }
}

fn split_number(name: &str) -> Option<(u64, &str)> {
    let (digits, rest) = name.split_at_checked(NUMBER_DIGITS)?;
    Some((digits.parse().ok()?, rest))
}
