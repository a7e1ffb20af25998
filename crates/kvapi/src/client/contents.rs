//! Reading and storing whole partitions.

use bytes::{Buf, Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body_util::Full;

use super::call::{Call, EarlierUnknown, Effect, Target};
use super::operations::uri;
use super::{Client, ClientError, Download};
use crate::changes::{CHANGES_PATH, ChangesRequest};
use crate::contents::{CONTENTS_PATH, ContentsParams, KV_KEY_PREFIX, PartitionHead};
use crate::cuts::{CUT_NEEDED, KV_CUT, NO_CUT};
use crate::paths::encode_key64;

/// Maximum length of the header line.
const HEAD_BYTES_MAX: usize = 4 << 10;

/// A partition's contents, streamed from a node.
#[derive(Debug)]
pub struct Contents {
    /// The point in time at which the partition was read.
    pub head: PartitionHead,
    /// The cursor for the later [changes](crate::changes), if the partition records them.
    pub cursor: Option<String>,
    /// How often an operator has discarded unreadable keys of the partition. Nodes before 0.7.0 do not
    /// report that.
    pub discards: Option<u32>,
    /// The response's `KV-Cut` header.
    cut: Option<HeaderValue>,
    first: Option<Bytes>,
    body: Download,
}

impl Client {
    /// Requests a whole partition from the node at this address, as of the [cut](crate::cuts) with
    /// this ID. `None` reads the current state, and accepts that it may have a part of a transaction.
    ///
    /// The node may omit the keys that lack `prefix`. A node before 0.7.0 returns all keys.
    ///
    /// # Errors
    /// Fails if the node rejects the request or is unreachable. The error is `not-found` if the
    /// node's replica does not have the cut, and [`ClientError::Unexpected`] if the response does
    /// not confirm the cut.
    pub async fn contents(
        &self,
        address: &str,
        params: &ContentsParams,
        cut: Option<&str>,
        prefix: &[u8],
    ) -> Result<Contents, ClientError> {
        let text = cut.unwrap_or(NO_CUT);
        let header = HeaderValue::from_str(text)
            .map_err(|_| ClientError::Argument { reason: format!("invalid cut ID {text:?}") })?;
        let mut headers = HeaderMap::from_iter([(KV_CUT, header)]);
        if !prefix.is_empty() {
            let encoded = HeaderValue::try_from(encode_key64(prefix)).expect("base64 is ASCII");
            headers.insert(KV_KEY_PREFIX, encoded);
        }

        let contents = self.request_contents(address, params, headers).await?;
        // A proxy may drop the header.
        if cut.is_some() && contents.cut() != cut {
            let reason = format!("the response does not confirm cut {text} in `KV-Cut`");
            return Err(ClientError::Unexpected { node: address.to_owned(), reason });
        }
        Ok(contents)
    }

    async fn request_contents(
        &self,
        address: &str,
        params: &ContentsParams,
        headers: HeaderMap,
    ) -> Result<Contents, ClientError> {
        let mut path = format!(
            "{CONTENTS_PATH}?partition={}&stale={}&digest={}&alive_at_ms={}",
            params.partition, params.stale, params.digest, params.alive_at_ms
        );
        if let Some(rate) = params.bytes_per_second {
            path.push_str(&format!("&bytes_per_second={rate}"));
        }

        let mut request = Request::new(Full::new(Bytes::new()));
        *request.uri_mut() = uri(&path)?;
        *request.headers_mut() = headers;

        let (headers, mut body) = self.download(address, request).await?;
        let cut = headers.get(KV_CUT).cloned();
        let node = address.to_owned();

        let mut line = BytesMut::new();
        let end = loop {
            if let Some(end) = line.iter().position(|byte| *byte == b'\n') {
                break end;
            }
            match body.next().await? {
                Some(chunk) if line.len() <= HEAD_BYTES_MAX => line.extend_from_slice(&chunk),
                Some(_) | None => {
                    let reason = "the response has no header line".to_owned();
                    return Err(ClientError::Unexpected { node, reason });
                }
            }
        };

        let head = serde_json::from_slice(&line[..end]);
        let head = head.map_err(|error| ClientError::Unexpected {
            node: node.clone(),
            reason: error.to_string(),
        })?;
        let fields: serde_json::Value = serde_json::from_slice(&line[..end]).unwrap_or_default();
        let cursor = fields["cursor"].as_str().map(str::to_owned);
        let discards = fields["discards"].as_u64().and_then(|count| count.try_into().ok());

        line.advance(end + 1);
        let first = Some(line.freeze());
        Ok(Contents { head, cursor, discards, cut, first, body })
    }

    /// Requests [changes](crate::changes) from the node at this address.
    ///
    /// # Errors
    /// Fails if the node rejects the request or is unreachable.
    pub async fn changes(
        &self,
        address: &str,
        wanted: &ChangesRequest,
    ) -> Result<Download, ClientError> {
        let json = serde_json::to_vec(wanted).expect("a request has only strings and numbers");
        let mut request = Request::new(Full::new(json.into()));
        (*request.method_mut(), *request.uri_mut()) = (Method::POST, uri(CHANGES_PATH)?);
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(self.download(address, request).await?.1)
    }

    /// Stores encoded records with versions greater than `above`. Safe to retry.
    ///
    /// # Errors
    /// Fails like any other call.
    pub async fn restore(&self, above: u64, records: Bytes) -> Result<(), ClientError> {
        self.restore_at(Target::Any, above, records).await.map(drop)
    }

    /// Like [`Client::restore`], but sends the records to the leader for `key`. Records of that
    /// key's partition then need no forwarding.
    ///
    /// # Errors
    /// Fails like any other call.
    pub async fn restore_near(
        &self,
        key: &[u8],
        above: u64,
        records: Bytes,
    ) -> Result<(), ClientError> {
        self.restore_at(Target::Key(placement::key_hash(key)), above, records).await.map(drop)
    }

    /// Like [`Client::restore_near`], but the records cannot overwrite a write that follows this call.
    /// They must all be in the partition of `key`, and the cluster must be at feature level 19.
    ///
    /// Records have no idempotency keys. So after an attempt with an unknown outcome, the call takes
    /// twice the deadline longer, until the stamp of that attempt has expired.
    ///
    /// # Errors
    /// Fails like any other call.
    pub async fn restore_in_order(&self, key: &[u8], records: Bytes) -> Result<(), ClientError> {
        let response = self.restore_at(Target::Key(placement::key_hash(key)), 0, records).await?;
        if response.extensions().get::<EarlierUnknown>().is_some() {
            tokio::time::sleep(self.deadline().saturating_mul(2)).await;
        }
        Ok(())
    }

    async fn restore_at(
        &self,
        target: Target,
        above: u64,
        records: Bytes,
    ) -> Result<Response<Bytes>, ClientError> {
        let call = Call {
            method: Method::PUT,
            uri: uri(&format!("{CONTENTS_PATH}?above={above}"))?,
            headers: HeaderMap::new(),
            body: records,
            effect: Effect::IdempotentWrite,
            target,
            learns_leader: false,
            avoided: Vec::new(),
        };
        self.call_stamped(&call).await
    }
}

impl Contents {
    /// Returns the ID of the cut that is read, if any.
    #[must_use]
    pub fn cut(&self) -> Option<&str> {
        self.cut.as_ref()?.to_str().ok().filter(|id| *id != CUT_NEEDED)
    }

    /// Returns whether the partition is read without a cut, although transactions have written to
    /// it.
    #[must_use]
    pub fn needs_cut(&self) -> bool {
        self.cut.as_ref().is_some_and(|it| it == CUT_NEEDED)
    }

    /// Returns the next bytes, or `None` once the node has ended the response, which may be
    /// incomplete.
    ///
    /// # Errors
    /// [`ClientError`] if the connection breaks or the response stalls.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        match self.first.take() {
            Some(first) if !first.is_empty() => Ok(Some(first)),
            Some(_) | None => self.body.next().await,
        }
    }
}
