//! Executes jobs through ringkv's interfaces, and on the peers.

mod etcd;
mod http;
mod kvctl;
mod python;
mod redis;
mod rust;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvapi::batch::BatchAnswer;
use tokio::runtime::Runtime;

pub use self::python::Python;
use super::job::{Job, Op, Shape, Size, Work};
use crate::cluster::{Cluster, System};

/// The writes that a watcher misses before it resumes.
const BACKLOG: Size = Size { items: 20_000, value_bytes: 16 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Interface {
    Http,
    Redis,
    Rust,
    Python,
    Kvctl,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    Etcd,
    Kvrocks,
    /// Another client, on ringkv's Redis port.
    RedisPy,
}

/// What executes a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    Own(Interface),
    Peer(Peer),
}

/// A client that keeps its connections between the runs of a row.
pub struct Client<'a> {
    cluster: &'a Cluster,
    connection: Connection<'a>,
    runtime: Runtime,
}

enum Connection<'a> {
    Http(crate::http::Connection),
    Redis(crate::redis::Connection),
    Rust(kvapi::Client),
    Python(&'a mut Python, python::Library),
    /// Has the directory for files.
    Kvctl(&'a Path),
    Etcd(crate::etcd::Connection),
}

impl Interface {
    pub fn peer(self) -> Peer {
        match self {
            Self::Http | Self::Rust | Self::Kvctl => Peer::Etcd,
            Self::Redis => Peer::Kvrocks,
            Self::Python => Peer::RedisPy,
        }
    }
}

impl Peer {
    pub fn name(self) -> &'static str {
        if self == Self::RedisPy { "redis-py" } else { self.system().name() }
    }

    pub fn system(self) -> System {
        match self {
            Self::Etcd => System::Etcd,
            Self::Kvrocks => System::Kvrocks,
            Self::RedisPy => System::Ringkv,
        }
    }

    pub fn offers(self, work: Work) -> bool {
        match self {
            Self::Etcd => etcd::offers(work),
            Self::Kvrocks => true,
            Self::RedisPy => matches!(work, Work::Keys(..)),
        }
    }
}

impl Driver {
    pub fn system(self) -> System {
        match self {
            Self::Own(_) => System::Ringkv,
            Self::Peer(peer) => peer.system(),
        }
    }
}

impl<'a> Client<'a> {
    pub fn new(
        driver: Driver,
        cluster: &'a Cluster,
        python: &'a mut Python,
        dir: &'a Path,
    ) -> Result<Self> {
        let runtime = runtime()?;
        let connection = match driver {
            Driver::Own(Interface::Http) => {
                let opened = crate::http::Connection::open(&cluster.addresses()[0]);
                Connection::Http(runtime.block_on(opened)?)
            }
            Driver::Own(Interface::Redis) | Driver::Peer(Peer::Kvrocks) => {
                Connection::Redis(crate::redis::Connection::new(redis_port(cluster)?))
            }
            Driver::Own(Interface::Rust) => Connection::Rust(cluster.client()?),
            Driver::Own(Interface::Python) => Connection::Python(python, python::Library::Ringkv),
            Driver::Peer(Peer::RedisPy) => Connection::Python(python, python::Library::Redis),
            Driver::Own(Interface::Kvctl) => Connection::Kvctl(dir),
            Driver::Peer(Peer::Etcd) => Connection::Etcd(runtime.block_on(etcd::open(cluster))?),
        };
        Ok(Self { cluster, connection, runtime })
    }

    pub fn cluster(&self) -> &'a Cluster {
        self.cluster
    }

    /// Runs a job once. Returns Python's CPU time, which no meter sees.
    pub fn execute(&mut self, job: &Job, destination: Option<&Cluster>) -> Result<Duration> {
        let Self { cluster, connection, runtime } = self;
        match connection {
            Connection::Python(python, library) => return python.execute(*library, cluster, job),
            Connection::Http(it) => block_on(runtime, http::execute(it, cluster, job))?,
            Connection::Rust(client) => block_on(runtime, rust::execute(client, job))?,
            Connection::Etcd(it) => block_on(runtime, etcd::execute(it, cluster, job))?,
            Connection::Redis(connection) => redis::execute(connection, job)?,
            Connection::Kvctl(dir) => kvctl::execute(cluster, job, dir, destination)?,
        }
        Ok(Duration::ZERO)
    }
}

/// Stores a job's keys.
pub fn fill(cluster: &Cluster, job: &Job) -> Result<()> {
    match (cluster.system, job.work) {
        (System::Etcd, _) => block_on(&runtime()?, async {
            let mut connection = etcd::open(cluster).await?;
            etcd::send(&mut connection, job, Op::Put, Shape::Batch).await
        }),
        (System::Ringkv, work) if !redis::has_hashes(work) => http::put_all(cluster, job),
        _ => redis::fill(&mut crate::redis::Connection::new(redis_port(cluster)?), job),
    }
}

/// Opens a watch on each of ringkv's nodes. A node's first watch writes to the log of every partition,
/// and only the row that happens to come first would pay for that.
pub fn start_feeds(cluster: &Cluster, job: &Job) -> Result<()> {
    if cluster.system == System::Ringkv {
        for address in cluster.addresses() {
            http::resume_token(address, job)?;
        }
    }
    Ok(())
}

/// Returns a position in the events of a job's prefix. Many writes to other keys follow it, and then one
/// write to the prefix.
pub fn fall_behind(cluster: &Cluster, job: &Job) -> Result<String> {
    let position = match cluster.system {
        System::Etcd => etcd::revision(cluster)?,
        _ => http::resume_token(&cluster.addresses()[0], job)?,
    };

    fill(cluster, &Job::new(job.work, "backlog/".to_owned(), BACKLOG))?;
    fill(cluster, &Job::new(job.work, job.prefix.clone(), Size { items: 1, ..BACKLOG }))?;
    Ok(position)
}

fn runtime() -> Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Runs a job's future, and fails if it hangs.
fn block_on(runtime: &Runtime, work: impl Future<Output = Result<()>>) -> Result<()> {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let work = Box::pin(work);
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, work).await? })
}

fn redis_port(cluster: &Cluster) -> Result<u16> {
    let (_, port) = cluster.addresses()[0].rsplit_once(':').context("an address has no port")?;
    let offset = if cluster.system == System::Ringkv { 2 } else { 0 };
    Ok(port.parse::<u16>()? + offset)
}

fn check_results(response: &BatchAnswer) -> Result<()> {
    let worst = response.results.iter().map(|result| result.status).max().unwrap_or(0);
    ensure!(worst < 300, "an operation has returned {worst}");
    Ok(())
}

fn check_count(found: usize, job: &Job) -> Result<()> {
    ensure!(found == job.keys.len(), "found {found} of {} keys", job.keys.len());
    Ok(())
}

fn not_offered(job: &Job) -> anyhow::Error {
    anyhow::anyhow!("this interface does not offer {:?}", job.work)
}
