//! A target in S3 or a compatible service, configured by the `AWS_*` environment variables.

use std::error::Error as _;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, RetryConfig};

use super::TargetFile;
use crate::Error;

/// How long a failed request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);
const SETTINGS_HINT: &str = "check the bucket name, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
    AWS_REGION, AWS_ENDPOINT_URL and SSL_CERT_FILE";

/// The objects in a bucket that share a prefix. Cheap to clone.
#[derive(Clone)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    url: Arc<str>,
}

impl Bucket {
    /// Opens `BUCKET` or `BUCKET/PREFIX`, without contacting the service.
    pub fn open(location: &str) -> Result<Self, Error> {
        let url = format!("s3://{}", location.trim_end_matches('/'));
        let unusable = |reason: &dyn fmt::Display| Error::invalid(format!("{url}: {reason}"));
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_legal) {
            return Err(unusable(&"invalid bucket name"));
        }
        let prefix = Path::parse(prefix).map_err(|error| unusable(&error))?;
        // This fails only if a provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // Allow an explicit `http://` endpoint, as other S3 clients do.
        let builder = AmazonS3Builder::from_env().with_bucket_name(name).with_allow_http(true);
        check(&builder).map_err(|reason| unusable(&reason))?;
        // Limit retries by time only, because the library's default of ten attempts lasts about
        // three seconds.
        let (max_retries, retry_timeout) = (usize::MAX, RETRY_TIMEOUT);
        let retry = RetryConfig { max_retries, retry_timeout, ..RetryConfig::default() };
        let store = builder
            .with_retry(retry)
            .build()
            .map_err(|error| unusable(&error).with_hint(SETTINGS_HINT))?;
        Ok(Self { store: Arc::new(PrefixStore::new(store, prefix)), url: url.into() })
    }

    pub(super) async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        match async { self.store.get(&name.into()).await?.bytes().await }.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.error("read", name, &error)),
        }
    }

    pub(super) async fn write(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let written = self.store.put(&name.into(), bytes.into()).await;
        written.map(drop).map_err(|error| self.error("write", name, &error))
    }

    pub(super) async fn create(&self, name: &str, bytes: Bytes) -> Result<bool, Error> {
        if self.read(name).await?.is_some() {
            return Ok(false);
        }
        match self.store.put_opts(&name.into(), bytes.clone().into(), PutMode::Create.into()).await
        {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            // The service may lack conditional writes. Any other cause fails this write too.
            Err(_) => self.write(name, bytes).await.map(|()| true),
        }
    }

    pub(super) async fn list(&self, directory: &str) -> Result<Vec<TargetFile>, Error> {
        let files = self.store.list(Some(&directory.into())).map_ok(|object| TargetFile {
            name: object.location.filename().unwrap_or_default().to_owned(),
            bytes: object.size,
            modified_ms: u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0),
        });
        files.try_collect().await.map_err(|error| self.error("list", directory, &error))
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), Error> {
        match self.store.delete(&name.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("delete", name, &error)),
        }
    }

    fn error(&self, what: &str, name: &str, error: &object_store::Error) -> Error {
        let cause = std::iter::successors(error.source(), |it| (*it).source()).last();
        let cause = cause.map_or_else(|| error.to_string(), ToString::to_string);
        // The service returns its errors as XML.
        let reason = match (element(&cause, "Code"), element(&cause, "Message")) {
            (Some(code), Some(message)) => format!("{message} ({code})"),
            _ => cause,
        };
        Error::other(format!("cannot {what} {self}/{name}: {reason}")).with_hint(SETTINGS_HINT)
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.url)
    }
}

/// Omits the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.url)
    }
}

/// Rejects settings that would make the library panic on its first request.
fn check(builder: &AmazonS3Builder) -> Result<(), String> {
    use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, S3Endpoint, Token};
    let is_url = |text: &str| {
        let url = reqwest::Url::parse(text);
        text.parse::<http::Uri>().is_ok() && url.is_ok_and(|url| url.scheme().starts_with("http"))
    };
    for key in [Endpoint, S3Endpoint, AccessKeyId, Region, Token] {
        let Some(value) = builder.get_config_value(&key) else { continue };
        if matches!(key, Endpoint | S3Endpoint) && !is_url(&value) {
            return Err(
                "invalid AWS_ENDPOINT_URL: expected a URL such as https://host:9000".to_owned()
            );
        }
        if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!(
                "{} contains whitespace or a non-ASCII character",
                key.as_ref().to_uppercase()
            ));
        }
    }
    Ok(())
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_settings_are_rejected() {
        let at = |endpoint: &str| AmazonS3Builder::new().with_endpoint(endpoint);
        assert_eq!(check(&at("http://localhost:9000")), Ok(()));
        for endpoint in ["localhost:9000", "127.0.0.1:9000", "http://host ", "http://host:99900"] {
            assert!(check(&at(endpoint)).is_err(), "{endpoint}");
        }
        assert!(check(&at("https://host").with_access_key_id("id\r")).is_err());
    }
}
