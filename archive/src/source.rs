//! Reads partitions from a cluster, each from any node that can serve it.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use backup::{ContentDigest, Item, Piece, Sorted, Sorter};
use bytes::{Bytes, BytesMut};
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvapi::client::Contents;
use kvapi::contents::{ContentsParams, PartitionHead};
use kvapi::{Client, ClientError, ErrorKind, Health, ProblemCode};
use placement::PartitionId;
use tokio::time::sleep;

use crate::Error;

/// Memory for the records of one partition; what is more goes to temporary files.
const SORTED_BYTES_MAX: usize = 48 << 20;
/// Partitions that are asked at a time for a snapshot.
const CONCURRENT_SNAPSHOTS: usize = 64;
/// Pause after all nodes of a partition were asked in vain.
const PAUSE: Duration = Duration::from_millis(500);
/// For so long, an address that could not be reached is asked last.
const AVOIDED_FOR: Duration = Duration::from_secs(60);

/// A cluster that is read.
#[derive(Clone, Debug)]
pub struct Source {
    /// Its client, which knows the ring.
    pub(crate) client: Client,
    pub(crate) options: ReadOptions,
    /// Partitions without a majority, once one was waited for in vain: the others are not waited for.
    lost: Arc<OnceLock<Vec<PartitionId>>>,
    /// When addresses could last not be reached. From outside a network of containers, none of the ring can.
    unreachable: Arc<Mutex<HashMap<Arc<str>, Instant>>>,
    /// Where temporary files go.
    temporary: PathBuf,
}

/// How partitions are read.
#[derive(Clone, Copy, Debug)]
pub struct ReadOptions {
    /// How long a partition that cannot be read is tried again.
    pub timeout: Duration,
    /// Bytes per second of each partition that is being read.
    pub bytes_per_second: Option<u64>,
    /// Take what is there of partitions that have no leader.
    pub stale: bool,
}

/// A partition that was read.
#[derive(Debug)]
pub struct Fetched {
    /// The moment at which it was read.
    pub head: PartitionHead,
    /// Nobody could say whether that was everything.
    pub may_be_old: bool,
    /// Its records in the order of their positions.
    pub records: Sorted,
}

/// Why a partition was not read.
#[derive(Debug)]
pub enum Unread {
    /// No node could deliver it. Other partitions may be readable.
    Partition(Error),
    /// The same would happen with any partition.
    Any(Error),
}

impl From<Error> for Unread {
    fn from(error: Error) -> Self {
        Self::Any(error)
    }
}

impl From<Unread> for Error {
    fn from((Unread::Partition(error) | Unread::Any(error)): Unread) -> Self {
        error
    }
}

impl Source {
    /// Reads the client's cluster. Partitions that do not fit in memory are sorted in the system's
    /// temporary directory.
    pub fn new(client: Client, options: ReadOptions) -> Self {
        Self {
            client,
            options,
            lost: Arc::default(),
            unreachable: Arc::default(),
            temporary: std::env::temp_dir(),
        }
    }

    /// The same cluster, which may neither be replaced nor recovered from now on.
    pub(crate) async fn pin(self) -> Result<Self, Error> {
        Ok(Self { client: self.client.pin().await?, ..self })
    }

    /// Connects to a cluster and learns its ring.
    pub(crate) async fn partitions(&self) -> Result<Vec<PartitionId>, Error> {
        let routes = self.client.refresh().await?;
        Ok(routes.ring().partition_bits().partitions().collect())
    }

    /// Reads all records of a partition.
    pub(crate) async fn fetch(self, partition: PartitionId) -> Result<Fetched, Unread> {
        let params = self.params(partition);
        let sorter = || Sorter::new(SORTED_BYTES_MAX, self.temporary.clone());
        let (head, _, sorter, may_be_old) = self.read(params, sorter, take).await?;
        let records = sorter.finish().map_err(|error| self.no_temporary(&error))?;
        Ok(Fetched { head, may_be_old, records })
    }

    /// Number and digest of a partition's records that do not expire before this time.
    pub(crate) async fn digest(
        self,
        partition: PartitionId,
        alive_at_ms: u64,
    ) -> Result<(PartitionHead, ContentDigest), Error> {
        let params = ContentsParams { digest: true, alive_at_ms, ..self.params(partition) };
        let (head, content, (), _) = self.read(params, || (), |(), _| Ok(())).await?;
        Ok((head, content))
    }

    /// Takes snapshots of all partitions now. Number and digest of their records, but for those that expire before this
    /// time, come with [`Source::finish`], whatever is written meanwhile.
    pub(crate) async fn snapshots(&self, alive_at_ms: u64) -> Result<Vec<Contents>, Error> {
        let partitions = self.partitions().await?;
        let taken = partitions.into_iter().map(async |partition| {
            let params = ContentsParams { digest: true, alive_at_ms, ..self.params(partition) };
            let mut last = None;
            for address in self.addresses(partition) {
                match self.open(&address, &params).await {
                    Ok(contents) => return Ok(contents),
                    Err(error) => last = Some(more_informative(last, error)),
                }
            }
            let error = why_unread(last);
            Err(missing(partition, error))
        });
        stream::iter(taken).buffered(CONCURRENT_SNAPSHOTS).try_collect().await
    }

    /// Number and digest of all records in snapshots.
    pub(crate) async fn finish(&self, snapshots: Vec<Contents>) -> Result<ContentDigest, Error> {
        let read = snapshots.into_iter().map(async |contents| {
            let (_, digest, ()) = self.read_all(contents, true, (), &|(), _| Ok(())).await??;
            Ok::<_, Error>(digest)
        });
        // All at once: each has its turn when its node says so.
        let digests = try_join_all(read).await?;
        Ok(digests.iter().fold(ContentDigest::default(), |mut all, digest| {
            all.merge(digest);
            all
        }))
    }

    async fn open(
        &self,
        address: &Arc<str>,
        params: &ContentsParams,
    ) -> Result<Contents, ClientError> {
        let opened = self.client.contents(address, params).await;
        if let Err(ClientError::Unreachable { .. }) = opened {
            self.unreachable().insert(Arc::clone(address), Instant::now());
        }
        opened
    }

    fn unreachable(&self) -> MutexGuard<'_, HashMap<Arc<str>, Instant>> {
        self.unreachable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn params(&self, partition: PartitionId) -> ContentsParams {
        ContentsParams {
            partition,
            stale: false,
            digest: false,
            alive_at_ms: 0,
            bytes_per_second: self.options.bytes_per_second,
        }
    }

    /// Reads a partition from one node after another, until one has told all of it.
    async fn read<T>(
        &self,
        params: ContentsParams,
        begin: impl Fn() -> T,
        take: impl Fn(&mut T, Item) -> std::io::Result<()>,
    ) -> Result<(PartitionHead, ContentDigest, T, bool), Unread> {
        let deadline = Instant::now() + self.options.timeout;
        if self.lost.get().is_some_and(|lost| lost.contains(&params.partition)) {
            return self.read_stale(params, begin, take).await;
        }
        loop {
            let mut last = None;
            for address in self.addresses(params.partition) {
                let opened = self.open(&address, &params).await;
                let read = match opened {
                    Ok(contents) => self.read_all(contents, params.digest, begin(), &take).await?,
                    Err(error) => Err(error),
                };
                match read {
                    Ok((head, content, taken)) => return Ok((head, content, taken, false)),
                    Err(error) if is_final(&error) => return Err(Unread::Any(error.into())),
                    Err(error) => last = Some(more_informative(last, error)),
                }
            }
            if let Some(error) = last.take_if(|error| is_other_history(error)) {
                return Err(Unread::Any(error.into()));
            }
            if Instant::now() >= deadline {
                let error = why_unread(last);
                if !self.options.stale {
                    return Err(Unread::Partition(missing(params.partition, error)));
                }
                if let Ok(status) = self.client.status().await {
                    let _ = self.lost.set(status.availability.without_majority);
                }
                return self.read_stale(params, begin, take).await;
            }
            sleep(PAUSE).await;
            // Nodes may have come or gone. Without an answer the old ring is as good as any.
            let _ = self.client.refresh().await;
        }
    }

    /// Takes what there is: of all replicas that can be reached, the one that is ahead.
    async fn read_stale<T>(
        &self,
        params: ContentsParams,
        begin: impl Fn() -> T,
        take: impl Fn(&mut T, Item) -> std::io::Result<()>,
    ) -> Result<(PartitionHead, ContentDigest, T, bool), Unread> {
        let params = ContentsParams { stale: true, ..params };
        let (mut newest, mut last): (Option<Contents>, _) = (None, None);
        for address in self.addresses(params.partition) {
            match self.open(&address, &params).await {
                Ok(found) if newest.as_ref().is_none_or(|it| it.head.index < found.head.index) => {
                    newest = Some(found);
                }
                Ok(_) => {}
                Err(error) => last = Some(more_informative(last, error)),
            }
        }
        let error = match newest {
            Some(contents) => match self.read_all(contents, params.digest, begin(), &take).await? {
                Ok((head, content, taken)) => return Ok((head, content, taken, true)),
                Err(error) => error.into(),
            },
            None => why_unread(last),
        };
        Err(Unread::Partition(missing(params.partition, error)))
    }

    /// The outer error is this machine's, the inner one the node's.
    async fn read_all<T>(
        &self,
        mut contents: Contents,
        is_digest: bool,
        mut taken: T,
        take: &impl Fn(&mut T, Item) -> std::io::Result<()>,
    ) -> Result<Result<(PartitionHead, ContentDigest, T), ClientError>, Error> {
        let node = contents.head.node.clone();
        let broken = |reason: &str| {
            Ok(Err(ClientError::Unexpected { node: node.clone(), reason: reason.to_owned() }))
        };
        let (mut digest, mut rest) = (ContentDigest::default(), BytesMut::new());
        loop {
            let mut bytes: Bytes = match contents.next().await {
                Ok(Some(piece)) if rest.is_empty() => piece,
                Ok(Some(piece)) => {
                    rest.extend_from_slice(&piece);
                    rest.split().freeze()
                }
                Ok(None) => {
                    return broken(
                        "the response ended in the middle of a partition; check the node's log",
                    );
                }
                Err(error) => return Ok(Err(error)),
            };
            loop {
                match Piece::take(&mut bytes) {
                    Ok(None) => break,
                    Ok(Some(Piece::Item(item))) => {
                        digest.add(item.as_bytes());
                        take(&mut taken, item).map_err(|error| self.no_temporary(&error))?;
                    }
                    Ok(Some(Piece::End(end))) if is_digest || end == digest => {
                        return Ok(Ok((contents.head, end, taken)));
                    }
                    Ok(Some(Piece::End(_))) | Err(_) => {
                        return broken("checksum mismatch in the received records");
                    }
                }
            }
            // Most of a long value is not copied for each piece of it.
            rest = bytes.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        }
    }

    /// Whom to ask: followers first, in turn, since leaders have more to do; then whoever is named on the command line,
    /// which may be all that can be reached from here.
    fn addresses(&self, partition: PartitionId) -> Vec<Arc<str>> {
        let mut addresses: Vec<Arc<str>> = Vec::new();
        if let Some(routes) = self.client.routes() {
            let mut indexes: Vec<usize> = routes.owners(partition).collect();
            if indexes.len() > 1 {
                let leader = indexes.remove(0);
                let turn = partition.as_usize() % indexes.len();
                indexes.rotate_left(turn);
                indexes.push(leader);
            }
            // One that hangs would cost each partition its timeout.
            indexes.sort_by_key(|index| routes.nodes()[*index].health != Health::Up);
            let address = |index: usize| routes.nodes()[index].client_address.as_str().into();
            addresses.extend(indexes.into_iter().map(address));
        }
        for endpoint in self.client.endpoints() {
            if !addresses.contains(endpoint.authority()) {
                addresses.push(Arc::clone(endpoint.authority()));
            }
        }
        let unreachable = self.unreachable();
        addresses
            .sort_by_key(|it| unreachable.get(it).is_some_and(|at| at.elapsed() < AVOIDED_FOR));
        addresses
    }

    fn no_temporary(&self, error: &std::io::Error) -> Error {
        let message =
            format!("cannot write a temporary file in {}: {error}", self.temporary.display());
        Error::other(message).with_hint("set TMPDIR to a directory with more free space")
    }
}

fn take(sorter: &mut Sorter, item: Item) -> std::io::Result<()> {
    sorter.push(item)
}

/// `error` is the most telling one of all nodes.
fn why_unread(error: Option<ClientError>) -> Error {
    let has_no_replica =
        |error: &ClientError| error.problem().is_some_and(|it| it.code == ProblemCode::NotLeader);
    match error {
        Some(error) if !has_no_replica(&error) => error.into(),
        Some(_) | None => {
            Error::new(ErrorKind::Unavailable, "no node has a replica of this partition")
        }
    }
}

fn missing(partition: PartitionId, error: Error) -> Error {
    let message = format!("partition {partition} cannot be read: {}", error.message);
    Error { message, ..error }.or_hint("kvctl status")
}

/// Why a node with a replica refused says more than that one is silent, and that more than that one has no replica.
fn more_informative(earlier: Option<ClientError>, later: ClientError) -> ClientError {
    let rank = |error: &ClientError| match error.problem() {
        Some(problem) if problem.code == ProblemCode::NotLeader => 0,
        None => 1,
        Some(_) if is_other_history(error) => 2,
        Some(_) => 3,
    };
    earlier.filter(|earlier| rank(earlier) > rank(&later)).unwrap_or(later)
}

fn is_other_history(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| problem.code == ProblemCode::Conflict)
}

/// Whether no other node would say anything else, now or later.
fn is_final(error: &ClientError) -> bool {
    match error {
        ClientError::Problem(problem) => matches!(
            problem.code,
            ProblemCode::Unauthenticated
                | ProblemCode::Forbidden
                | ProblemCode::TlsRequired
                | ProblemCode::NoSuchPartition
                | ProblemCode::MalformedRequest
        ),
        ClientError::Argument { .. } | ClientError::Key(_) | ClientError::OtherHash { .. } => true,
        ClientError::Unknown { .. }
        | ClientError::Unreachable { .. }
        | ClientError::Unexpected { .. } => false,
    }
}
