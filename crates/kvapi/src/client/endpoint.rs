//! Parsing of node addresses.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The HTTP address of a node: `host:port`, and whether to use TLS.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint {
    authority: Arc<str>,
    scheme: Option<Scheme>,
}

/// The protocol used to reach a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Scheme {
    /// Plaintext HTTP.
    Http,
    /// HTTP over TLS.
    Https,
}

/// Why an endpoint is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// Not `http://host:port`.
    #[error("invalid endpoint `{text}`: expected http://host:port or https://host:port")]
    Malformed {
        /// The invalid input.
        text: String,
    },
}

impl Endpoint {
    /// `host:port`, as used for the `Host` header and name resolution.
    pub fn authority(&self) -> &Arc<str> {
        &self.authority
    }

    /// The scheme, if the address has one.
    pub fn scheme(&self) -> Option<Scheme> {
        self.scheme
    }

    /// Returns the same address with this scheme.
    #[must_use]
    pub fn with_scheme(self, scheme: Scheme) -> Self {
        Self { scheme: Some(scheme), ..self }
    }

    /// Parses a comma-separated list of at least one endpoint.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, EndpointError> {
        text.split(',').map(str::parse).collect()
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let text = text.trim();
        let malformed = || EndpointError::Malformed { text: text.to_owned() };
        let schemes = [("http://", Scheme::Http), ("https://", Scheme::Https)];
        let prefixed = schemes.iter().find_map(|(name, it)| Some((text.strip_prefix(name)?, *it)));
        let (rest, scheme) = prefixed.map_or((text, None), |(rest, scheme)| (rest, Some(scheme)));
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let authority: http::uri::Authority = rest.parse().map_err(|_| malformed())?;
        let default_port = scheme.map(|it| if it == Scheme::Https { 443 } else { 80 });
        if let Some(port) = default_port.filter(|_| authority.as_str() == authority.host()) {
            return Ok(Self { authority: format!("{authority}:{port}").into(), scheme });
        }
        let has_port = authority.port_u16().is_some_and(|port| port > 0);
        if !has_port || authority.host().is_empty() || authority.as_str().contains('@') {
            return Err(malformed());
        }
        Ok(Self { authority: Arc::from(authority.as_str()), scheme })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.scheme {
            Some(Scheme::Https) => "https",
            Some(Scheme::Http) | None => "http",
        };
        write!(formatter, "{scheme}://{}", self.authority)
    }
}
