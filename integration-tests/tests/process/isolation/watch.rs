//! A watch on one node. Unlike the client library, it never resumes, so a stream that ends is a
//! failure.

use anyhow::{Context, bail};
use kvapi::watch::{EventKind, KeyChange};
use reqwest::{RequestBuilder, Response};
use tokio::sync::watch::{Receiver, Sender, channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::fixture::RESPONSE_TIMEOUT;

/// An open watch. A task reads its events until it is dropped.
pub struct Watch {
    received: Receiver<Received>,
    _reader: JoinSet<()>,
}

#[derive(Default)]
struct Received {
    events: Vec<(EventKind, KeyChange)>,
    /// Why the stream ended, if it has.
    end: Option<String>,
}

impl Watch {
    /// Sends the request. The watch reports every write that begins after this returns.
    pub async fn open(request: RequestBuilder) -> anyhow::Result<Self> {
        let response = timeout(RESPONSE_TIMEOUT, request.send()).await;
        let response = response.context("no response to the watch request")??;
        let status = response.status();
        if !status.is_success() {
            bail!("the watch request returned {status} {}", response.text().await?);
        }
        let (sender, received) = channel(Received::default());
        let mut reader = JoinSet::new();
        reader.spawn(async move {
            let end = match read_events(response, &sender).await {
                Ok(()) => "the node ended the watch".to_owned(),
                Err(error) => format!("the watch failed: {error:#}"),
            };
            sender.send_modify(|received| received.end = Some(end));
        });
        Ok(Self { received, _reader: reader })
    }

    /// Waits until the stream has ended.
    pub async fn ended(&self) {
        let _ = self.received.clone().wait_for(|it| it.end.is_some()).await;
    }

    /// Waits for an event about a key.
    pub async fn event(&self, kind: EventKind, key: &str) -> anyhow::Result<KeyChange> {
        let mut receiver = self.received.clone();
        let is_decided = |it: &Received| it.end.is_some() || it.find(kind, key).is_some();
        // The state below distinguishes a timeout from the other outcomes.
        let _ = timeout(RESPONSE_TIMEOUT, receiver.wait_for(is_decided)).await;
        let received = self.received.borrow();
        received.find(kind, key).cloned().with_context(|| match &received.end {
            Some(end) => format!("no {} event for {key}: {end}", kind.as_str()),
            None => format!("no {} event for {key} within {RESPONSE_TIMEOUT:?}", kind.as_str()),
        })
    }
}

impl Received {
    fn find(&self, kind: EventKind, key: &str) -> Option<&KeyChange> {
        let event = self.events.iter().find(|it| it.0 == kind && it.1.key.as_deref() == Some(key));
        event.map(|(_, change)| change)
    }
}

async fn read_events(mut response: Response, sender: &Sender<Received>) -> anyhow::Result<()> {
    let mut buffer: Vec<u8> = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        buffer.extend_from_slice(&chunk);
        while let Some(end) = buffer.windows(2).position(|bytes| bytes == b"\n\n") {
            let text = String::from_utf8(buffer.drain(..end + 2).collect())?;
            if let Some(event) = parse_event(&text)? {
                sender.send_modify(|received| received.events.push(event));
            }
        }
    }
    Ok(())
}

/// Parses a server-sent event. Returns `None` for comments and resume tokens.
fn parse_event(text: &str) -> anyhow::Result<Option<(EventKind, KeyChange)>> {
    let kind = text.lines().find_map(|line| line.strip_prefix("event: "));
    let Some(kind) = kind.and_then(EventKind::parse).filter(|it| *it != EventKind::Progress) else {
        return Ok(None);
    };
    let data = text.lines().find_map(|line| line.strip_prefix("data: "));
    Ok(Some((kind, serde_json::from_str(data.context("an event has no data")?)?)))
}
