//! etcd's first member, through gRPC. Only watches go through its JSON gateway, which adds to their cost.

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::not_offered;
use crate::cases::breadth::job::{Job, Op, Shape, Work};
use crate::cluster::Cluster;
use crate::etcd::{Call, Connection, Target};
use crate::http::{self, Stream};

/// The lease of all expiring keys and locks.
const LEASE: u64 = 1;
const EVENT: &str = r#""kv":"#;

pub fn offers(work: Work) -> bool {
    matches!(
        work,
        Work::Keys(Op::Get | Op::Put | Op::Delete | Op::PutWithTtl, _)
            | Work::Lock
            | Work::Scan { .. }
            | Work::DeletePrefix
            | Work::Watch
            | Work::Resume
    )
}

pub async fn open(cluster: &Cluster) -> Result<Connection> {
    let target = Target::new(&cluster.addresses()[0], http::TIMEOUT, false)?;
    let mut connection = Connection::new(target.into());

    // Only the first connection's grant succeeds. If that fails too, so do the calls that need the lease.
    let _ = connection.grant_lease(LEASE).await;
    Ok(connection)
}

pub async fn execute(connection: &mut Connection, cluster: &Cluster, job: &Job) -> Result<()> {
    let end = range_end(job);
    match job.work {
        Work::Keys(op, shape) => send(connection, job, op, shape).await?,
        Work::Lock => {
            for key in &job.keys {
                connection.lock(key, LEASE).await?;
                connection.unlock(key, LEASE).await?;
            }
        }
        Work::Scan { .. } => connection.execute(&[Call::Get(&job.prefix, &end)]).await?,
        Work::DeletePrefix => connection.execute(&[Call::Delete(&job.prefix, &end)]).await?,
        Work::Watch => {
            let mut watch = watch(&cluster.addresses()[0], job, "0")?;
            watch.read_until("created", 1)?;
            send(connection, job, Op::Put, Shape::Batch).await?;
            watch.read_until(EVENT, job.keys.len())?;
        }
        Work::Resume => {
            let addresses = cluster.addresses().iter().cycle().take(job.keys.len());
            let watches: Result<Vec<_>> =
                addresses.map(|it| watch(it, job, &job.resume_from)).collect();

            for watch in &mut watches? {
                watch.read_until(EVENT, 1)?;
            }
        }
        _ => return Err(not_offered(job)),
    }
    Ok(())
}

/// Applies an operation to all keys. etcd has no independent batches, so a batch is a transaction too.
pub async fn send(connection: &mut Connection, job: &Job, op: Op, shape: Shape) -> Result<()> {
    for keys in job.keys.chunks(job.keys_per_request(op, shape)) {
        let mut calls = Vec::new();
        for key in keys {
            calls.push(match op {
                Op::Get => Call::Get(key, ""),
                Op::Delete => Call::Delete(key, ""),
                Op::Put => Call::Put { key, value: &job.value, lease: 0 },
                Op::PutWithTtl => Call::Put { key, value: &job.value, lease: LEASE },
                _ => return Err(not_offered(job)),
            });
        }
        connection.execute(&calls).await?;
    }
    Ok(())
}

/// Returns the revision of the next write.
pub fn revision(cluster: &Cluster) -> Result<String> {
    let response =
        http::request(&cluster.addresses()[0], "POST", "/v3/kv/range", br#"{"key":"AA=="}"#)?;
    let response: Value = serde_json::from_str(&response.body)?;

    let current = response["header"]["revision"].as_str().context("etcd names no revision")?;
    Ok((current.parse::<u64>()? + 1).to_string())
}

/// Watches a job's prefix from a revision, or from now if that is 0.
fn watch(address: &str, job: &Job, revision: &str) -> Result<Stream> {
    let request = json!({"create_request": {
        "key": BASE64_STANDARD.encode(&job.prefix),
        "range_end": BASE64_STANDARD.encode(range_end(job)),
        "start_revision": revision,
    }});
    Stream::open(address, "/v3/watch", &request.to_string())
}

/// Returns the first key after a job's prefix. `0` follows the slash.
fn range_end(job: &Job) -> String {
    format!("{}0", job.prefix.trim_end_matches('/'))
}
