//! The Rust client, with its default options.

use std::pin::pin;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt;
use kvapi::batch::BatchRequest;
use kvapi::scan::ScanOrder;
use kvapi::{
    Client, ClientError, Consistency, GetOptions, IncrementOptions, Precondition, PutOptions,
    ScanOptions, Transaction, Ttl, WatchOptions, Watched,
};

use super::{check_count, check_results, not_offered};
use crate::cases::breadth::job::{Job, Op, PART, Shape, TTL_SECONDS, Work};

const TTL: Ttl = Ttl::Millis(TTL_SECONDS * 1000);

pub async fn execute(client: &Client, job: &Job) -> Result<()> {
    let value = Bytes::from(job.value.clone());
    match job.work {
        Work::Keys(op, Shape::Single) => {
            for key in &job.keys {
                Box::pin(single(client, op, key.as_bytes(), value.clone())).await?;
            }
            Ok(())
        }
        Work::Keys(op, shape) => Box::pin(batches(client, job, op, shape)).await,
        Work::Transact => Box::pin(transact(client, job, &value)).await,
        Work::Lock => Box::pin(locks(client, job, &value)).await,
        Work::Scan { by_partition } => Box::pin(scan(client, job, by_partition)).await,
        Work::Watch => Box::pin(watch(client, job)).await,
        _ => Err(not_offered(job)),
    }
}

async fn single(client: &Client, op: Op, key: &[u8], value: Bytes) -> Result<()> {
    match op {
        Op::Get | Op::Range => {
            let found = client.get(key, GetOptions::default()).await?.into_value();
            ensure!(found.is_some(), "a key is missing");
        }
        Op::Put | Op::PutWithTtl => {
            let ttl = (op == Op::PutWithTtl).then_some(TTL);
            client.put(key, value, &PutOptions { ttl, ..PutOptions::default() }).await?;
        }
        Op::Delete => _ = client.delete(key, Precondition::None).await?,
        Op::Increment => _ = client.increment(key, 1, &IncrementOptions::default()).await?,
        Op::Touch => _ = client.touch(key, TTL, Precondition::None).await?,
        Op::Append => _ = client.append(key, PART.into()).await?,
        Op::Head => _ = client.head(key, Consistency::default()).await?,
    }
    Ok(())
}

async fn batches(client: &Client, job: &Job, op: Op, shape: Shape) -> Result<()> {
    for ops in job.requests(op, shape) {
        let response = match shape {
            Shape::Atomic => client.txn(ops).await?,
            Shape::Single | Shape::Batch => {
                client.batch(&BatchRequest { ops, atomic: false }).await?
            }
        };
        check_results(&response)?;
    }
    Ok(())
}

async fn transact(client: &Client, job: &Job, value: &Bytes) -> Result<()> {
    let replace = |transaction: Transaction| async move {
        let values = transaction.get_many(&job.keys).await?;
        for key in &job.keys {
            transaction.put(key, value.clone());
        }
        Ok::<_, ClientError>(values.iter().flatten().count())
    };
    check_count(client.transact(replace).await?, job)
}

async fn locks(client: &Client, job: &Job, owner: &Bytes) -> Result<()> {
    let precondition = Precondition::Absent;
    let if_free = PutOptions { precondition, ttl: Some(TTL), ..PutOptions::default() };

    for key in &job.keys {
        let created = client.put(key.as_bytes(), owner.clone(), &if_free).await?;
        let version = created.version.context("a lock has no version")?;
        client.delete(key.as_bytes(), Precondition::Version(version)).await?;
    }
    Ok(())
}

async fn scan(client: &Client, job: &Job, by_partition: bool) -> Result<()> {
    let order = if by_partition { ScanOrder::Partition } else { ScanOrder::Key };
    let options =
        ScanOptions { prefix: job.prefix.clone().into(), order, ..ScanOptions::default() };

    let found: Vec<_> = client.scan(options).try_collect().await?;
    check_count(found.len(), job)
}

async fn watch(client: &Client, job: &Job) -> Result<()> {
    let options = WatchOptions { prefix: job.prefix.clone().into(), ..WatchOptions::default() };
    let mut events = pin!(client.watch(options));
    events.try_next().await?;
    Box::pin(batches(client, job, Op::Put, Shape::Batch)).await?;

    let mut puts = 0;
    while puts < job.keys.len() {
        let event = events.try_next().await?.context("the watch has ended")?;
        puts += usize::from(matches!(event, Watched::Put { .. }));
    }
    Ok(())
}
