//! The HTTP/2 connection of a [`Wire`](super::Wire).

use bytes::Bytes;
use futures_util::FutureExt;
use h2::client::SendRequest;
use kvapi::stream::Stream;

use super::{Reply, Request};

#[derive(Debug)]
pub struct Http2Connection(SendRequest<Bytes>);

impl Http2Connection {
    pub async fn handshake(stream: Stream) -> Result<Self, h2::Error> {
        let (sender, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    pub fn is_open(&self) -> bool {
        matches!(self.0.clone().ready().now_or_never(), Some(Ok(_)))
    }

    pub async fn exchange(&self, request: &Request, host: &str) -> anyhow::Result<Reply> {
        let uri = format!("http://{host}{}", request.path);
        let mut head = http::Request::builder().method(request.method).uri(uri);
        for (name, value) in request.headers_for(host) {
            head = head.header(name, value);
        }

        let has_body = !request.body.is_empty();
        let (response, mut upload) = self.0.clone().send_request(head.body(())?, !has_body)?;
        if has_body {
            // If the stream has already ended, the response gives the reason.
            let _ = upload.send_data(request.body.clone(), true);
        }

        let (head, mut chunks) = response.await?.into_parts();
        let mut reply = Reply { status: head.status.as_u16(), ..Reply::default() };
        for (name, value) in &head.headers {
            reply.headers.push((name.to_string(), value.to_str()?.to_owned()));
        }

        while let Some(chunk) = chunks.data().await.transpose()? {
            chunks.flow_control().release_capacity(chunk.len())?;
            reply.body.extend_from_slice(&chunk);
        }
        Ok(reply)
    }
}

/// Returns whether the node's `GOAWAY` has excluded the failed request.
pub fn was_ignored(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|error: &h2::Error| error.is_go_away() && error.is_remote())
}
