//! Plain HTTP/1.1 on one connection to the first node.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, RANGE};
use http::request::Builder;
use http::{Request, Response};
use kvapi::batch::{BATCH_PATH, BatchRequest};
use kvapi::scan::{PAGE_KEYS_MAX, ScanPage};
use kvapi::txn::TXN_PATH;

use super::{check_count, check_results, not_offered};
use crate::cases::breadth::job::{Job, Op, PART, Shape, TTL_SECONDS, Work};
use crate::cases::bulk;
use crate::cluster::Cluster;
use crate::http::{Connection, Stream, describe};

const TOKEN: &str = r#""token":""#;
const PUT_EVENT: &str = "event: put";

pub async fn execute(connection: &mut Connection, cluster: &Cluster, job: &Job) -> Result<()> {
    match job.work {
        Work::Keys(op, Shape::Single) => {
            for key in &job.keys {
                let (request, body) = single(op, key, job);
                send(connection, request, body).await?;
            }
        }
        Work::Keys(op, shape) => batches(connection, job, op, shape).await?,
        Work::Lock => {
            for key in &job.keys {
                let (create, owner) = single(Op::PutWithTtl, key, job);
                let created = send(connection, create.header(IF_NONE_MATCH, "*"), owner).await?;

                let version = created.headers().get(ETAG).context("a lock has no version")?;
                let (release, body) = single(Op::Delete, key, job);
                send(connection, release.header(IF_MATCH, version), body).await?;
            }
        }
        Work::Scan { by_partition } => scan(connection, job, by_partition).await?,
        Work::Watch => {
            let mut watch = watch(&cluster.addresses()[0], job, "")?;
            watch.read_until(TOKEN, 1)?;
            batches(connection, job, Op::Put, Shape::Batch).await?;
            watch.read_until(PUT_EVENT, job.keys.len())?;
        }
        Work::Resume => {
            let from = format!("&from={}", job.resume_from);
            let addresses = cluster.addresses().iter().cycle().take(job.keys.len());
            let watches: Result<Vec<_>> = addresses.map(|it| watch(it, job, &from)).collect();

            for watch in &mut watches? {
                watch.read_until(PUT_EVENT, 1)?;
            }
        }
        _ => return Err(not_offered(job)),
    }
    Ok(())
}

/// Writes a job's keys without a runtime.
pub fn put_all(cluster: &Cluster, job: &Job) -> Result<()> {
    for mut ops in job.requests(Op::Put, Shape::Batch) {
        let failure = bulk::send(&cluster.addresses()[0], &mut ops)?;
        ensure!(failure.is_none(), "storing the keys has returned {failure:?}");
    }
    Ok(())
}

pub fn resume_token(address: &str, job: &Job) -> Result<String> {
    let line = watch(address, job, "")?.read_until(TOKEN, 1)?;
    let token = line.split(TOKEN).nth(1).and_then(|rest| rest.split('"').next());
    Ok(token.context("an event has no token")?.to_owned())
}

fn single(op: Op, key: &str, job: &Job) -> (Builder, Bytes) {
    let uri = |query: &str| format!("/v1/kv/{}{query}", escape(key));
    let (request, body) = match op {
        Op::Get => (Request::get(uri("")), ""),
        Op::Put => (Request::put(uri("")), job.value.as_str()),
        Op::Delete => (Request::delete(uri("")), ""),
        Op::Increment => (Request::post(uri("?op=incr")), ""),
        Op::PutWithTtl => (Request::put(uri(&format!("?ttl={TTL_SECONDS}"))), job.value.as_str()),
        Op::Touch => (Request::post(uri(&format!("?op=touch&ttl={TTL_SECONDS}"))), ""),
        Op::Append => (Request::post(uri("?op=append")), PART),
        Op::Head => (Request::head(uri("")), ""),
        Op::Range => (Request::get(uri("")).header(RANGE, "bytes=0-15"), ""),
    };
    (request, Bytes::copy_from_slice(body.as_bytes()))
}

async fn batches(connection: &mut Connection, job: &Job, op: Op, shape: Shape) -> Result<()> {
    let path = if shape == Shape::Atomic { TXN_PATH } else { BATCH_PATH };

    for ops in job.requests(op, shape) {
        let body = serde_json::to_vec(&BatchRequest { ops, atomic: false })?;
        let request = Request::post(path).header(CONTENT_TYPE, "application/json");
        let response = send(connection, request, body.into()).await?;
        check_results(&serde_json::from_slice(response.body())?)?;
    }
    Ok(())
}

async fn scan(connection: &mut Connection, job: &Job, by_partition: bool) -> Result<()> {
    let order = if by_partition { "partition" } else { "key" };
    let first =
        format!("/v1/kv?prefix={}&limit={PAGE_KEYS_MAX}&order={order}", escape(&job.prefix));

    let mut found = 0;
    let mut next = Some(first.clone());
    while let Some(uri) = next {
        let response = send(connection, Request::get(uri), Bytes::new()).await?;
        let page: ScanPage = serde_json::from_slice(response.body())?;

        found += page.items.len();
        next = page.next.map(|after| format!("{first}&after={}", escape(&after)));
    }
    check_count(found, job)
}

fn watch(address: &str, job: &Job, query: &str) -> Result<Stream> {
    Stream::open(address, &format!("/v1/watch?prefix={}{query}", escape(&job.prefix)), "")
}

async fn send(
    connection: &mut Connection,
    request: Builder,
    body: Bytes,
) -> Result<Response<Bytes>> {
    let response = connection.send_with(request, body).await?;
    let status = response.status();
    ensure!(status.is_success(), "{}", describe(status.as_u16(), response.body()));
    Ok(response)
}

/// Percent-encodes the braces of a tag, the only special characters in a job's keys.
fn escape(key: &str) -> String {
    key.replace('{', "%7B").replace('}', "%7D")
}
