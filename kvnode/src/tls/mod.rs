//! How a node shows who it is and tells who others are: certificates, read from files that may change while it runs.
//!
//! Between nodes both ends show a certificate of the cluster's authority, and it counts for the name in it alone.
//! Clients see the same certificate, with the node's addresses, and show tokens; or, if they hold the authority's key, a
//! certificate that they made with it.

mod certificate;
mod files;
#[cfg(test)]
pub(crate) mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use kvapi::stream::Stream;
use kvapi::token::parse_fingerprint;
use kvcore::cluster::AccessTokenId;
use placement::NodeName;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{ClientConfig, Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ServerConfig, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ALL_VERSIONS, NamedGroup, RootCertStore, SupportedProtocolVersion};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use certificate::{Certificate, Holder};
use files::{AUTHORITIES, CERTIFICATE, Contents, FIRST_TOKEN, KEY};

pub use files::CredentialsError;

/// A name that the certificates of all nodes are valid for, and nobody else's.
const ANY_NODE: &str = "node.ringkv";
/// The first byte of a connection that is encrypted. No frame and no HTTP request begins with it.
const TLS_RECORD: u8 = 0x16;

/// The credentials of a node. Cheap to clone; all clones change together.
#[derive(Clone)]
pub struct Credentials {
    shared: Arc<Shared>,
}

struct Shared {
    directory: PathBuf,
    node: NodeName,
    is_optional: bool,
    loaded: ArcSwap<Loaded>,
}

/// What follows from the files.
struct Loaded {
    contents: Contents,
    authorities: Vec<CertificateDer<'static>>,
    for_clients: TlsAcceptor,
    for_nodes: TlsAcceptor,
    to_nodes: TlsConnector,
    first_token: Option<(AccessTokenId, [u8; 32])>,
    expires_s: i64,
}

/// How a client's connection came in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entrance {
    /// Everybody may do everything.
    Open,
    /// Not encrypted, although it must be: nothing is done.
    Unencrypted,
    /// Encrypted: requests are judged by their tokens.
    Encrypted,
    /// Encrypted, by an operator who holds the authority's key.
    Operator,
}

impl Credentials {
    /// Reads a node's credentials. If they are optional, connections without them are taken as well.
    ///
    /// # Errors
    /// [`CredentialsError`] says which file is wrong.
    pub fn load(
        directory: PathBuf,
        node: NodeName,
        is_optional: bool,
    ) -> Result<Self, CredentialsError> {
        let loaded = Loaded::read(Contents::read(&directory)?, &directory, &node)?;
        let loaded = ArcSwap::from_pointee(loaded);
        Ok(Self { shared: Arc::new(Shared { directory, node, is_optional, loaded }) })
    }

    /// Reads the files again; returns whether they have changed. What cannot be used changes nothing, nor do the files of
    /// another cluster: an authority is followed by one that was trusted beside it.
    ///
    /// # Errors
    /// [`CredentialsError`] says which file is wrong.
    pub fn renew(&self) -> Result<bool, CredentialsError> {
        let shared = &self.shared;
        let contents = Contents::read(&shared.directory)?;
        if contents == shared.loaded.load().contents {
            return Ok(false);
        }
        let loaded = Loaded::read(contents, &shared.directory, &shared.node)?;
        let trusted = &shared.loaded.load().authorities;
        if !loaded.authorities.iter().any(|authority| trusted.contains(authority)) {
            let file = shared.directory.join(AUTHORITIES);
            return Err(CredentialsError::OtherCluster { file });
        }
        shared.loaded.store(Arc::new(loaded));
        Ok(true)
    }

    /// Whether connections without credentials are taken as well.
    #[must_use]
    pub fn is_optional(&self) -> bool {
        self.shared.is_optional
    }

    /// When the certificate expires, in unix seconds.
    #[must_use]
    pub fn expires_s(&self) -> i64 {
        self.shared.loaded.load().expires_s
    }

    /// Time until the certificate expires; zero if it has.
    #[must_use]
    pub fn expires_in(&self) -> Duration {
        let left = self.shared.loaded.load().expires_s - now_s();
        Duration::from_secs(u64::try_from(left).unwrap_or(0))
    }

    /// The operators' first token: its id and the hash of its secret.
    #[must_use]
    pub fn first_token(&self) -> Option<(AccessTokenId, [u8; 32])> {
        self.shared.loaded.load().first_token
    }

    /// Takes a client's connection.
    pub(crate) async fn accept_client(&self, stream: TcpStream) -> io::Result<(Stream, Entrance)> {
        if !is_encrypted(&stream).await? {
            let entrance = if self.is_optional() { Entrance::Open } else { Entrance::Unencrypted };
            return Ok((Stream::Plain(stream), entrance));
        }
        let acceptor = self.shared.loaded.load().for_clients.clone();
        let stream = TlsStream::from(acceptor.accept(stream).await?);
        let entrance = match holder_of(&stream) {
            Some(Holder::Operator) => Entrance::Operator,
            // A node has no business here: its requests go to the other port.
            Some(Holder::Node(_)) | None => Entrance::Encrypted,
        };
        Ok((Stream::Encrypted(Box::new(stream)), entrance))
    }

    /// Takes another node's connection, with the name in its certificate; none if it is not encrypted and need not be.
    pub(crate) async fn accept_node(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Stream, Option<NodeName>)> {
        if !is_encrypted(&stream).await? {
            return match self.is_optional() {
                true => Ok((Stream::Plain(stream), None)),
                false => Err(io::Error::other(
                    "the connection is not encrypted: start the connecting node with --credentials",
                )),
            };
        }
        let acceptor = self.shared.loaded.load().for_nodes.clone();
        node_at(TlsStream::from(acceptor.accept(stream).await?))
    }

    /// Encrypts a connection to another node, with the name in its certificate.
    pub(crate) async fn connect_node(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Stream, Option<NodeName>)> {
        let connector = self.shared.loaded.load().to_nodes.clone();
        let name = ServerName::try_from(ANY_NODE).expect("it is a name");
        node_at(TlsStream::from(connector.connect(name, stream).await?))
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Credentials").field("directory", &self.shared.directory).finish()
    }
}

/// Whether a new connection begins as an encrypted one does; waits for its first byte.
async fn is_encrypted(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0] == TLS_RECORD),
    }
}

/// Whom the certificate at the other end names.
fn holder_of(stream: &TlsStream<TcpStream>) -> Option<Holder> {
    let (_, connection) = stream.get_ref();
    Certificate::parse(connection.peer_certificates()?.first()?).ok()?.holder
}

fn node_at(stream: TlsStream<TcpStream>) -> io::Result<(Stream, Option<NodeName>)> {
    match holder_of(&stream) {
        Some(Holder::Node(name)) => Ok((Stream::Encrypted(Box::new(stream)), Some(name))),
        Some(Holder::Operator) | None => {
            Err(io::Error::other("the peer's certificate is not a node certificate"))
        }
    }
}

impl Loaded {
    fn read(
        contents: Contents,
        directory: &std::path::Path,
        node: &NodeName,
    ) -> Result<Self, CredentialsError> {
        let unusable = |name: &str, reason: String| CredentialsError::Unusable {
            file: directory.join(name),
            reason,
        };
        let mut roots = RootCertStore::empty();
        let authorities =
            certificates(&contents.authorities).map_err(|it| unusable(AUTHORITIES, it))?;
        for authority in &authorities {
            roots
                .add(authority.clone())
                .map_err(|error| unusable(AUTHORITIES, error.to_string()))?;
        }
        if roots.is_empty() {
            return Err(unusable(AUTHORITIES, "the file contains no certificate".to_owned()));
        }
        let chain = certificates(&contents.certificate).map_err(|it| unusable(CERTIFICATE, it))?;
        let Some((own, between)) = chain.split_first() else {
            return Err(unusable(CERTIFICATE, "the file contains no certificate".to_owned()));
        };
        let certificate =
            Certificate::parse(own).map_err(|error| unusable(CERTIFICATE, error.to_string()))?;
        if certificate.holder != Some(Holder::Node(node.clone())) {
            let found = match certificate.holder {
                Some(Holder::Node(name)) => name.to_string(),
                Some(Holder::Operator) => "an operator".to_owned(),
                None => "an unknown subject".to_owned(),
            };
            let file = directory.join(CERTIFICATE);
            return Err(CredentialsError::OtherNode { file, found, expected: node.clone() });
        }
        let key = PrivateKeyDer::from_pem_slice(&contents.key)
            .map_err(|error| unusable(KEY, error.to_string()))?;

        let (provider, roots) = (Arc::new(provider()), Arc::new(roots));
        let fails = |error: &dyn std::fmt::Display| unusable(CERTIFICATE, error.to_string());
        let with_key = |error: rustls::Error| match error {
            rustls::Error::InconsistentKeys(_) => {
                unusable(KEY, format!("the private key does not match {CERTIFICATE}"))
            }
            other => fails(&other),
        };
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let verifier = verifier.build().map_err(|error| fails(&error))?;
        let any_node = ServerName::try_from(ANY_NODE).expect("it is a name");
        verifier
            .verify_server_cert(own, between, &any_node, &[], UnixTime::now())
            .map_err(|error| unusable(CERTIFICATE, of_own(&error, &certificate)))?;

        let client =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let node = client.clone().build().map_err(|error| fails(&error))?;
        let client = client.allow_unauthenticated().build().map_err(|error| fails(&error))?;
        let server = |versions: &[&'static SupportedProtocolVersion], verifier| {
            let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
            let builder = builder.with_protocol_versions(versions)?;
            let builder = builder.with_client_cert_verifier(verifier);
            builder.with_single_cert(chain.clone(), key.clone_key())
        };
        let mut for_clients = server(ALL_VERSIONS, client).map_err(with_key)?;
        for_clients.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let mut for_nodes = server(&[&TLS13], node).map_err(|error| fails(&error))?;
        // Connections between nodes last, and each new one is to be held against the certificates of now.
        for_nodes.session_storage = Arc::new(NoServerSessionStorage {});
        for_nodes.send_tls13_tickets = 0;
        let to_nodes = to_nodes(&provider, roots, chain, key).map_err(|error| fails(&error))?;

        let first_token = match &contents.first_token {
            None => None,
            Some(text) => {
                let parsed = parse_fingerprint(text);
                let parsed = parsed
                    .ok_or_else(|| unusable(FIRST_TOKEN, "not a valid fingerprint".to_owned()))?;
                Some((AccessTokenId(parsed.0), parsed.1))
            }
        };
        Ok(Self {
            contents,
            authorities,
            for_clients: TlsAcceptor::from(Arc::new(for_clients)),
            for_nodes: TlsAcceptor::from(Arc::new(for_nodes)),
            to_nodes: TlsConnector::from(Arc::new(to_nodes)),
            first_token,
            expires_s: certificate.expires_s,
        })
    }
}

/// What connections are encrypted with. Everybody can exchange keys in one of the cheap ways: by the expensive one, a few
/// clients that connect again and again would keep a node busy.
fn provider() -> CryptoProvider {
    let mut provider = default_provider();
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    provider
}

fn to_nodes(
    provider: &Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider));
    let builder = builder.with_protocol_versions(&[&TLS13])?.with_root_certificates(roots);
    let mut config = builder.with_client_auth_cert(chain, key)?;
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(config)
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>();
    // The library's own words show the bytes.
    certificates.map_err(|_| "not a complete PEM file".to_owned())
}

/// Why a node's own certificate would be refused by others.
fn of_own(error: &rustls::Error, certificate: &Certificate) -> String {
    let now_s = now_s();
    if certificate.expires_s <= now_s {
        return "the certificate has expired: renew it with `kvctl credentials renew`".to_owned();
    }
    if certificate.begins_s > now_s {
        return "the certificate is not valid yet: check the system clock".to_owned();
    }
    format!(
        "other nodes would reject the certificate: {error}; check that {AUTHORITIES} contains its \
         CA"
    )
}

fn now_s() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}
