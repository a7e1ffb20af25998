//! The Redis protocol, on one connection to ringkv's first node or to Kvrocks.

use anyhow::{Context, Result};

use super::{check_count, not_offered};
use crate::cases::breadth::job::{Job, Op, PART, Pipeline, Shape, TTL_SECONDS, Work};
use crate::redis::Connection;

/// The size of a hash's field with its value.
const FIELD_BYTES: usize = 50;

type Command = Vec<Vec<u8>>;

pub fn execute(connection: &mut Connection, job: &Job) -> Result<()> {
    match job.work {
        Work::Keys(op, shape) => {
            let found = keys(connection, job, op, shape)?;
            if op == Op::Get { check_count(found, job) } else { Ok(()) }
        }
        Work::Lock => job.keys.iter().try_for_each(|key| {
            connection.call(&expand("SET $key $value NX EX $ttl", key, job))?;
            connection.call(&expand("DEL $key", key, job))
        }),
        Work::Scan { .. } => scan(connection, job),
        Work::Commands(pipeline) => connection.pipeline(&commands(pipeline, job)).map(drop),
        _ => Err(not_offered(job)),
    }
}

/// Returns whether only the Redis protocol can store the keys of this work.
pub fn has_hashes(work: Work) -> bool {
    setup(work).starts_with("HSET")
}

pub fn fill(connection: &mut Connection, job: &Job) -> Result<()> {
    let commands: Vec<_> = job.keys.iter().map(|key| expand(setup(job.work), key, job)).collect();
    connection.pipeline(&commands).map(drop)
}

fn setup(work: Work) -> &'static str {
    match work {
        Work::Commands(Pipeline { setup: Some(setup), .. }) => setup,
        _ => template(Op::Put),
    }
}

/// Returns the number of values in the replies.
fn keys(connection: &mut Connection, job: &Job, op: Op, shape: Shape) -> Result<usize> {
    let commands = match (shape, op) {
        (Shape::Atomic, Op::Get) => vec![expand("MGET $keys", "", job)],
        (Shape::Atomic, Op::Put) => vec![expand("MSET $pairs", "", job)],
        (Shape::Atomic, Op::Delete) => vec![expand("DEL $keys", "", job)],
        (Shape::Atomic, Op::Head) => vec![expand("EXISTS $keys", "", job)],
        (Shape::Atomic, _) => return Err(not_offered(job)),
        _ => job.keys.iter().map(|key| expand(template(op), key, job)).collect(),
    };

    let length = if shape == Shape::Single { 1 } else { commands.len() };
    commands.chunks(length).map(|commands| Ok(connection.pipeline(commands)?.len())).sum()
}

fn template(op: Op) -> &'static str {
    match op {
        Op::Get => "GET $key",
        Op::Put => "SET $key $value",
        Op::Delete => "DEL $key",
        Op::Increment => "INCR $key",
        Op::PutWithTtl => "SET $key $value EX $ttl",
        Op::Touch => "EXPIRE $key $ttl",
        Op::Append => "APPEND $key $part",
        Op::Head => "STRLEN $key",
        Op::Range => "GETRANGE $key 0 15",
    }
}

fn scan(connection: &mut Connection, job: &Job) -> Result<()> {
    let mut command = expand("SCAN 0 MATCH $prefix* COUNT 1000", "", job);
    let mut found = 0;

    loop {
        let strings = connection.pipeline(&[&command])?;
        let (cursor, keys) = strings.split_first().context("a page has no cursor")?;

        found += keys.len();
        if cursor == b"0" {
            return check_count(found, job);
        }
        command[1].clone_from(cursor);
    }
}

fn commands(pipeline: Pipeline, job: &Job) -> Vec<Command> {
    let mut commands: Vec<_> = pipeline.before.iter().map(|it| expand(it, "", job)).collect();
    for key in &job.keys {
        commands.extend(pipeline.each.iter().map(|it| expand(it, key, job)));
    }
    commands.extend(pipeline.after.iter().map(|it| expand(it, "", job)));
    commands
}

/// Replaces the variables of a [`Pipeline`]'s template.
fn expand(template: &str, key: &str, job: &Job) -> Command {
    let keys = || job.keys.iter().cloned();
    let field = |number: usize| [format!("f{number}"), format!("{number:044}")];

    let words = |word: &str| match word {
        "$key" => vec![key.to_owned()],
        "$keys" => keys().collect(),
        "$pairs" => keys().flat_map(|key| [key, job.value.clone()]).collect(),
        "$count" => vec![job.keys.len().to_string()],
        "$prefix*" => vec![format!("{}*", job.prefix)],
        "$value" => vec![job.value.clone()],
        "$part" => vec![PART.to_owned()],
        "$ttl" => vec![TTL_SECONDS.to_string()],
        "$fields" => (0..job.value.len().div_ceil(FIELD_BYTES)).flat_map(field).collect(),
        word => vec![word.to_owned()],
    };
    template.split(' ').flat_map(words).map(String::into_bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cases::breadth::features::FEATURES;

    #[test]
    fn every_variable_in_the_table_is_replaced() {
        for feature in FEATURES {
            let Work::Commands(pipeline) = feature.work else { continue };
            let job = feature.job(feature.points(0)[0].size);

            let mut commands = commands(pipeline, &job);
            commands.push(expand(setup(job.work), "key", &job));
            let is_replaced = |word: &Vec<u8>| !word.is_empty() && !word.contains(&b'$');
            assert!(commands.iter().flatten().all(is_replaced), "{}", feature.name);
        }
    }
}
