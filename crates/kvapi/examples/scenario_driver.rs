//! Runs the Rust client for the scenarios in `clients/scenarios`, whose README has the protocol.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvapi::problem::Outcome;
use kvapi::{Client, ClientCredentials, ClientError, ClientOptions, Endpoint, Routing, Security};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Setup {
    endpoints: String,
    clients: usize,
    use_ring: bool,
    multiplex: bool,
    ca: Option<PathBuf>,
    token: Option<String>,
}

#[derive(Deserialize)]
struct Load {
    op: Op,
    keys: Vec<String>,
    concurrency: usize,
    size: usize,
    timeout: f64,
    cancel_after: Option<f64>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Op {
    Get,
    Put,
    Incr,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut lines = std::io::stdin().lines();
    let setup: Setup = serde_json::from_str(&lines.next().ok_or("expected the setup")??)?;
    let secure = |ca: Vec<u8>| {
        Security::new(&ClientCredentials {
            authorities: &ca,
            token: setup.token.as_deref(),
            certificate: None,
        })
    };
    let options = ClientOptions {
        security: setup.ca.as_ref().map(std::fs::read).transpose()?.map(secure).transpose()?,
        routing: if setup.use_ring { Routing::Ring } else { Routing::Any },
        ..ClientOptions::default()
    };
    let endpoints = Endpoint::parse_list(&setup.endpoints)?;
    let clients: Vec<_> = (0..setup.clients)
        .map(|_| Client::new(&endpoints, options.clone()).with_multiplexing(setup.multiplex))
        .collect();
    for line in lines {
        let Load { op, keys, concurrency, size, timeout, cancel_after } =
            serde_json::from_str(&line?)?;
        let value = Bytes::from(vec![0; size]);
        let calls = keys.into_iter().zip(clients.iter().cycle()).map(|(key, client)| {
            let call = call(
                client.with_deadline(Duration::from_secs_f64(timeout)),
                op,
                key,
                value.clone(),
            );
            let limit = cancel_after.map_or(Duration::MAX, Duration::from_secs_f64);
            tokio::spawn(async move {
                match tokio::time::timeout(limit, call).await {
                    Ok(Ok(result)) => result,
                    Ok(Err(it)) if it.outcome() == Outcome::Unknown => {
                        json!(format!("unknown: {it}"))
                    }
                    Ok(Err(error)) => json!(format!("not applied: {error}")),
                    Err(_) => json!("unknown: cancelled"),
                }
            })
        });
        let results: Vec<Value> = stream::iter(calls).buffered(concurrency).try_collect().await?;
        println!("{}", Value::from(results));
    }
    Ok(())
}

async fn call(client: Client, op: Op, key: String, value: Bytes) -> Result<Value, ClientError> {
    let key = key.as_bytes();
    Ok(match op {
        Op::Get => {
            json!(client.get(key, Default::default()).await?.into_value().map(|it| it.bytes.len()))
        }
        Op::Put => json!(client.put(key, value, &Default::default()).await?.version),
        Op::Incr => json!(client.increment(key, 1, &Default::default()).await?.0),
    })
}
