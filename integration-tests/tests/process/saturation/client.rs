//! A client that sends the same requests over either version of HTTP, and never retries.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use integration_tests::plain_http;
use integration_tests::wire::{Exchange, Reply, Request, Wire};
use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// One connection for each request in flight.
    Http1,
    /// One connection for all requests, with prior knowledge.
    Http2,
}

/// A client of one node. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    address: String,
    connections: Connections,
}

#[derive(Clone, Debug)]
enum Connections {
    Http1 { idle: Arc<Mutex<Vec<Wire>>> },
    Http2(reqwest::Client),
}

impl Client {
    pub fn new(protocol: Protocol, address: String) -> anyhow::Result<Self> {
        let connections = match protocol {
            Protocol::Http1 => Connections::Http1 { idle: Arc::default() },
            Protocol::Http2 => {
                let builder = plain_http::client().http2_prior_knowledge();
                Connections::Http2(builder.retry(reqwest::retry::never()).build()?)
            }
        };

        Ok(Self { address, connections })
    }

    /// Sends a request. At the timeout, closes its connection or resets its stream.
    pub async fn send(&self, request: &Request, timeout: Duration) -> anyhow::Result<Reply> {
        match &self.connections {
            Connections::Http1 { idle } => self.send_http1(idle, request, timeout).await,
            Connections::Http2(client) => {
                tokio::time::timeout(timeout, self.send_http2(client, request)).await?
            }
        }
    }

    async fn send_http1(
        &self,
        idle: &Mutex<Vec<Wire>>,
        request: &Request,
        timeout: Duration,
    ) -> anyhow::Result<Reply> {
        let mut wire = idle.lock().pop().unwrap_or_else(|| Wire::new(&self.address));
        let exchange = wire.exchange(request, timeout).await;
        idle.lock().push(wire);

        match exchange {
            Exchange::Responded(reply) => Ok(reply),
            Exchange::NotSent(reason) | Exchange::Lost(reason) => bail!(reason),
        }
    }

    async fn send_http2(
        &self,
        client: &reqwest::Client,
        request: &Request,
    ) -> anyhow::Result<Reply> {
        let url = format!("http://{}{}", self.address, request.path);
        let mut builder = client.request(request.method.parse()?, url);
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }

        let response = builder.body(request.body.clone()).send().await?;
        ensure!(response.version() == reqwest::Version::HTTP_2, "{response:?}");

        let mut reply = Reply { status: response.status().as_u16(), ..Reply::default() };
        for (name, value) in response.headers() {
            reply.headers.push((name.to_string(), value.to_str()?.to_owned()));
        }
        reply.body = response.bytes().await?.into();

        Ok(reply)
    }
}
