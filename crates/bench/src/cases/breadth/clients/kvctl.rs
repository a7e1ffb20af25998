//! `kvctl`. Each command is a new process, whose start counts as the client's CPU time.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use serde_json::json;

use super::{check_count, http, not_offered};
use crate::cases::breadth::job::{Job, Op, Shape, TTL_SECONDS, Work};
use crate::cluster::{Cluster, wait};
use crate::temp_dir::TempDir;

pub fn execute(
    cluster: &Cluster,
    job: &Job,
    dir: &Path,
    destination: Option<&Cluster>,
) -> Result<()> {
    let files = TempDir::create(dir.join("files"))?;
    let file = files.path().join("file");
    let file = file.to_str().context("the directory's name is not UTF-8")?;

    let kvctl = |arguments: &[&str]| cluster.kvctl(arguments).map(drop);
    let destination = || destination.context("there is no destination");

    match job.work {
        Work::Keys(op, Shape::Single) => {
            job.keys.iter().try_for_each(|key| single(cluster, op, key, job))
        }
        Work::Keys(op, shape) => {
            let ops: Vec<_> = job.requests(op, shape).flatten().collect();
            fs::write(file, serde_json::to_vec(&ops)?)?;
            kvctl(&[if shape == Shape::Atomic { "txn" } else { "batch" }, file])
        }
        Work::Scan { by_partition } => {
            let mut arguments = vec!["scan", "--values", &job.prefix];
            arguments.extend(by_partition.then_some("--unordered"));
            check_count(cluster.kvctl(&arguments)?.matches(&job.prefix).count(), job)
        }
        Work::DeletePrefix => kvctl(&["del", "--yes", "--prefix", &job.prefix]),
        Work::Watch => {
            let _watch = cluster.spawn_kvctl(&["watch", "--tokens", &job.prefix], file.as_ref())?;
            wait_for_output(file, "token\t", 1)?;
            http::put_all(cluster, job)?;
            wait_for_output(file, &job.prefix, job.keys.len())
        }
        Work::Kvctl(template) => {
            let expand = |word: &&'static str| if *word == "$prefix" { &job.prefix } else { *word };
            kvctl(&template.iter().map(expand).collect::<Vec<_>>())
        }
        Work::Import => {
            let line = |key| json!({"key": key, "value": job.value}).to_string() + "\n";
            fs::write(file, job.keys.iter().map(line).collect::<String>())?;
            kvctl(&["import", file])
        }
        Work::Backup => kvctl(&["backup", "create", file]),
        Work::Restore => {
            kvctl(&["backup", "create", file])?;
            destination()?.kvctl(&["restore", file]).map(drop)
        }
        Work::Mirror => {
            let from = cluster.addresses().join(",");
            let to = destination()?.addresses().join(",");
            let _mirror = cluster.spawn_kvctl(&["mirror", &from, &to], file.as_ref())?;
            wait_for_output(file, "is complete", 1)
        }
        Work::Transact | Work::Lock | Work::Resume | Work::Commands(_) => Err(not_offered(job)),
    }
}

fn single(cluster: &Cluster, op: Op, key: &str, job: &Job) -> Result<()> {
    let output = match op {
        Op::Get => cluster.kvctl(&["get", key]),
        Op::Put => cluster.kvctl(&["put", key, &job.value]),
        Op::PutWithTtl => {
            cluster.kvctl(&["put", key, &job.value, "--ttl", &format!("{TTL_SECONDS}s")])
        }
        Op::Delete => cluster.kvctl(&["del", key]),
        _ => Err(not_offered(job)),
    };
    output.map(drop)
}

/// Waits until a running command has printed a text `count` times.
fn wait_for_output(file: &str, text: &str, count: usize) -> Result<()> {
    let output = || fs::read_to_string(file).unwrap_or_default();
    let printed = wait("kvctl", || (output().matches(text).count() >= count).then_some(()));
    printed.map_err(|error| anyhow!("{error}: {}", output().lines().last().unwrap_or_default()))
}
