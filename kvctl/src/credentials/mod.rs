//! A cluster's credentials directory: the CA, the initial admin token, and a subdirectory for each
//! node.
//!
//! The file `nodes` lists the nodes as they were specified, so that their certificates can be
//! reissued. Each file is written under a temporary name and then renamed. Secrets are readable
//! only by their owner.

mod foreign_ca;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kvapi::token::Token;
use kvapi::{ClientCredentials, Endpoint, Scheme, Security};
use kvinput::text::{read_pem, read_small};
use placement::NodeName;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use x509_parser::pem::parse_x509_pem;

use crate::exit::{Exit, Failure};

/// Validity of a CA certificate.
const CA_DAYS: u64 = 3650;
/// Validity of a node certificate.
const NODE_DAYS: u64 = 365;
/// Validity of an operator certificate, enough for one command.
const OPERATOR_VALIDITY: Duration = Duration::from_secs(600);
/// Certificates are backdated by this much, because other machines' clocks may be behind.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);
/// Default client port of a node.
const CLIENT_PORT: u16 = 7400;
/// The last line of every PEM certificate.
const PEM_END: &str = "-----END CERTIFICATE-----\n";

pub const CA_CERTIFICATES: &str = "ca.crt";
pub const CA_KEY: &str = "ca.key";
pub const ADMIN_TOKEN: &str = "admin.token";
pub const ADMIN_FINGERPRINT: &str = "admin.token.sha256";
pub const KEY: &str = "node.key";
pub const CERTIFICATE: &str = "node.crt";
const NODES: &str = "nodes";
/// The names that every node's certificate has, one per line.
const SHARED_HOSTS: &str = "shared.hosts";
/// Names that a node's subdirectory must not have.
const RESERVED_NAMES: [&str; 7] =
    [CA_CERTIFICATES, CA_KEY, ADMIN_TOKEN, NODES, SHARED_HOSTS, ".", ".."];

/// A node and its client address: `NAME=HOST[:PORT][,HOST...]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSpec {
    name: NodeName,
    hosts: Vec<String>,
    port: u16,
}

impl FromStr for NodeSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let form = || format!("invalid node `{text}`: expected NAME=HOST[:PORT][,HOST...]");
        let (name, hosts) = text.split_once('=').ok_or_else(form)?;
        let name = NodeName::parse(name).map_err(|error| error.to_string())?;
        if RESERVED_NAMES.contains(&name.as_str()) {
            return Err(format!(
                "invalid node name {name}: reserved for a file in the credentials directory"
            ));
        }
        let mut hosts: Vec<String> = hosts.split(',').map(|host| host.trim().to_owned()).collect();
        let mut port = CLIENT_PORT;
        if hosts[0].parse::<IpAddr>().is_err()
            && let Some((host, given)) = hosts[0].clone().rsplit_once(':')
        {
            port = given.parse().ok().filter(|port| *port > 0).ok_or_else(form)?;
            hosts[0] = host.trim_matches(['[', ']']).to_owned();
        }
        if !hosts.iter().all(|host| parse_host(host).is_ok()) {
            return Err(form());
        }
        Ok(Self { name, hosts, port })
    }
}

impl std::fmt::Display for NodeSpec {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (first, others) = self.hosts.split_first().expect("a node has a host");
        write!(formatter, "{}={}:{}", self.name, bracketed(first), self.port)?;
        others.iter().try_for_each(|host| write!(formatter, ",{host}"))
    }
}

/// Parses a host name or an IP address.
pub fn parse_host(host: &str) -> Result<String, String> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    match host.parse::<IpAddr>().is_ok() || (!host.is_empty() && host.bytes().all(is_legal)) {
        true => Ok(host.trim_end_matches('.').to_lowercase()),
        false => {
            Err("expected a host name or an IP address, without a scheme or a port".to_owned())
        }
    }
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

impl NodeSpec {
    pub fn new(name: NodeName, host: &str, port: u16) -> Self {
        Self::with_hosts(name, vec![host.to_owned()], port)
    }

    /// Like [`NodeSpec::new`], with further names after the node's own host.
    pub fn with_hosts(name: NodeName, hosts: Vec<String>, port: u16) -> Self {
        Self { name, hosts, port }
    }

    fn endpoint(&self) -> Result<Endpoint, Failure> {
        let address = format!("{}:{}", bracketed(&self.hosts[0]), self.port);
        let endpoint: Result<Endpoint, _> = address.parse();
        endpoint
            .map(|endpoint| endpoint.with_scheme(Scheme::Https))
            .map_err(|error| Failure::usage(error.to_string()))
    }
}

/// A credentials directory.
#[derive(Clone, Debug)]
pub struct Credentials {
    root: PathBuf,
}

impl Credentials {
    /// Refers to the directory at `root` without checking that it exists.
    pub fn at(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Like [`Credentials::at`], and waits for other commands that change the directory. They could otherwise leave one
    /// command's key beside the other's certificate. Keep the returned file open.
    pub fn lock(root: &Path) -> (Self, Option<File>) {
        let lock = File::open(root)
            .ok()
            .filter(|it| rustix::fs::flock(it, rustix::fs::FlockOperation::LockExclusive).is_ok());
        (Self::at(root), lock)
    }

    /// Creates the credentials of a new cluster. Fails if `root` is not empty.
    pub fn create(root: &Path, nodes: &[NodeSpec]) -> Result<Self, Failure> {
        if fs::read_dir(root).is_ok_and(|mut entries| entries.next().is_some()) {
            let message = format!("{} is not empty: nothing was changed", root.display());
            return Err(Failure::new(Exit::Conflict, message).with_hint(
                "use `kvctl credentials add` to add a node, or `kvctl credentials renew` to \
                     renew certificates",
            ));
        }
        let mut names: Vec<&NodeName> = nodes.iter().map(|node| &node.name).collect();
        names.sort();
        if names.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(Failure::usage("duplicate node name: each --node needs a unique name"));
        }
        // Build in a temporary directory, so that a partial result never looks complete.
        let unfinished = root.with_extension("unfinished");
        let _ = fs::remove_dir_all(&unfinished);
        let created = Self::at(&unfinished).fill(nodes).and_then(|()| {
            let _ = fs::remove_dir(root);
            fs::rename(&unfinished, root).map_err(|error| file_failure("create", root, &error))
        });
        if created.is_err() {
            // Do not leave secrets in a directory that the user does not know about.
            let _ = fs::remove_dir_all(&unfinished);
        }
        created.map(|()| Self::at(root))
    }

    /// Writes the CA, the admin token and the node certificates.
    fn fill(&self, nodes: &[NodeSpec]) -> Result<(), Failure> {
        make_directory(&self.root)?;
        let key = new_key()?;
        let certificate = new_ca(&key)?;
        self.write(CA_KEY, key.serialize_pem().as_bytes(), true)?;
        self.write(CA_CERTIFICATES, certificate.as_bytes(), false)?;
        let token = Token::new(rand::random(), rand::random());
        self.write(ADMIN_TOKEN, format!("{}\n", token.reveal()).as_bytes(), true)?;
        nodes.iter().try_for_each(|node| self.issue(node))?;
        self.write_nodes(nodes)
    }

    /// Issues credentials for a new node. Fails if the node already has credentials.
    pub fn add(&self, node: NodeSpec) -> Result<(), Failure> {
        let mut nodes = self.nodes()?;
        if nodes.iter().any(|known| known.name == node.name) {
            let message = format!("{} already has credentials", node.name);
            return Err(Failure::new(Exit::Conflict, message)
                .with_hint(format!("run `kvctl credentials renew {}` to renew them", node.name)));
        }
        self.issue(&node)?;
        nodes.push(node);
        self.write_nodes(&nodes)
    }

    /// Issues credentials for a node, replacing any existing ones.
    pub fn set(&self, node: NodeSpec) -> Result<(), Failure> {
        let mut nodes = self.nodes()?;
        nodes.retain(|known| known.name != node.name);
        self.write_nodes(&nodes)?;
        self.add(node)
    }

    /// Reissues the certificates of these nodes, or of all nodes if `names` is empty. Returns the
    /// renewed nodes.
    pub fn renew(&self, names: &[NodeName]) -> Result<Vec<NodeName>, Failure> {
        let nodes = self.nodes()?;
        if let Some(name) = names.iter().find(|name| nodes.iter().all(|node| node.name != **name)) {
            let hint = format!("kvctl credentials add {name}=HOST");
            return Err(
                Failure::new(Exit::NotFound, format!("{name} has no credentials")).with_hint(hint)
            );
        }
        let is_selected = |node: &&NodeSpec| names.is_empty() || names.contains(&node.name);
        let selected: Vec<&NodeSpec> = nodes.iter().filter(is_selected).collect();
        selected.iter().try_for_each(|node| self.issue(node))?;
        Ok(selected.iter().map(|node| node.name.clone()).collect())
    }

    /// Returns the days until the newest CA expires, if it does so before a new node certificate.
    pub fn ca_days_left(&self) -> Option<u64> {
        foreign_ca::days_left(&self.ca_certificates().ok()?).filter(|days| *days < NODE_DAYS)
    }

    /// Returns the names that the certificates of all current and future nodes have.
    pub fn shared_hosts(&self) -> Result<BTreeSet<String>, Failure> {
        let path = self.root.join(SHARED_HOSTS);
        let text = if path.exists() { self.read(SHARED_HOSTS)? } else { String::new() };
        let parse = |host| {
            parse_host(host)
                .map_err(|error| Failure::usage(format!("{}: {host:?}: {error}", path.display())))
        };
        text.split_whitespace().map(parse).collect()
    }

    /// Changes these names, and reissues all certificates.
    pub fn set_shared_hosts(&self, hosts: &BTreeSet<String>) -> Result<(), Failure> {
        // Change nothing unless the CA key is usable.
        self.sign(params("trial", OPERATOR_VALIDITY))?;
        self.write(
            SHARED_HOSTS,
            hosts.iter().flat_map(|it| [it, "\n"]).collect::<String>().as_bytes(),
            false,
        )?;
        self.renew(&[]).map(drop)
    }

    /// Creates a new CA. The old CA stays trusted, so its certificates remain valid.
    pub fn add_ca(&self) -> Result<(), Failure> {
        let before = self.read(CA_CERTIFICATES)?;
        let key = new_key()?;
        let certificate = new_ca(&key)?;
        // Write the certificate first: a new key alone would sign certificates that nobody trusts.
        self.write_ca_certificates(&format!("{certificate}{before}"))?;
        self.write(CA_KEY, key.serialize_pem().as_bytes(), true)
    }

    /// Stops trusting all CAs except the newest. Fails unless that CA issued every node's
    /// certificate.
    pub fn retire_old_cas(&self) -> Result<(), Failure> {
        let ca_certificates = self.read(CA_CERTIFICATES)?;
        let newest = first_certificate(&ca_certificates);
        if newest == ca_certificates {
            let message = "there is no old CA to retire: nothing was changed";
            return Err(Failure::new(Exit::Conflict, message)
                .with_hint("run `kvctl credentials renew --new-ca` to create a new CA"));
        }
        let ca = subject_and_issuer(&newest)?.0;
        let mut outdated_nodes = Vec::new();
        for node in self.nodes()? {
            let dir = Self::at(&self.node_dir(node.name.as_str()));
            if subject_and_issuer(&dir.read(CERTIFICATE)?)?.1 != ca {
                outdated_nodes.push(node.name.to_string());
            }
        }
        if !outdated_nodes.is_empty() {
            let outdated_nodes = outdated_nodes.join(", ");
            let message = format!(
                "the certificates of {outdated_nodes} were issued by an old CA: nothing was changed"
            );
            return Err(Failure::new(Exit::Conflict, message).with_hint(
                "run `kvctl credentials renew` first, and copy each directory to its node",
            ));
        }
        self.write_ca_certificates(&newest)
    }

    /// Issues a short-lived operator certificate and its key. Returns `None` if the CA key is not
    /// present.
    pub fn for_operator(&self) -> Result<Option<(String, String)>, Failure> {
        if !self.root.join(CA_KEY).exists() {
            return Ok(None);
        }
        let mut params = params("ringkv operator", OPERATOR_VALIDITY);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.subject_alt_names = vec![uri("ringkv://operator")?];
        self.sign(params).map(Some)
    }

    /// Returns the client endpoints of the nodes.
    pub fn endpoints(&self) -> Result<Vec<Endpoint>, Failure> {
        self.nodes()?.iter().map(NodeSpec::endpoint).collect()
    }

    /// Returns the trusted CA certificates as PEM, newest first.
    pub fn ca_certificates(&self) -> Result<String, Failure> {
        self.read(CA_CERTIFICATES)
    }

    /// Returns the TLS settings and the token for an administrator's client.
    pub fn security(&self) -> Result<Security, Failure> {
        let ca_certificates = self.ca_certificates()?;
        let token = self.admin_token()?;
        let ca_certificates = ca_certificates.as_bytes();
        let credentials = ClientCredentials {
            authorities: ca_certificates,
            token: token.as_deref(),
            certificate: None,
        };
        Security::new(&credentials).map_err(|error| Failure::usage(error.to_string()))
    }

    /// Whether the directory contains a CA certificate.
    pub fn exist(&self) -> bool {
        self.root.join(CA_CERTIFICATES).exists()
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the initial admin token, if its file exists.
    pub fn admin_token(&self) -> Result<Option<String>, Failure> {
        match self.root.join(ADMIN_TOKEN).exists() {
            true => self.read(ADMIN_TOKEN).map(Some),
            false => Ok(None),
        }
    }

    /// Returns the path of a node's subdirectory.
    pub fn node_dir(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Returns the nodes whose subdirectory has the fingerprint of a token other than
    /// `admin.token`. A cluster bootstrapped from them would accept that token, which may have
    /// leaked.
    pub fn nodes_with_another_token(&self) -> Result<Vec<NodeName>, Failure> {
        let token = self.admin_token()?.and_then(|token| Token::parse(token.trim()));
        let (Some(token), Ok(nodes)) = (token, self.nodes()) else { return Ok(Vec::new()) };
        let is_other = |name: &NodeName| {
            let fingerprint = Self::at(&self.node_dir(name.as_str())).read(ADMIN_FINGERPRINT);
            fingerprint.is_ok_and(|it| it.trim() != token.fingerprint())
        };
        Ok(nodes.into_iter().map(|node| node.name).filter(is_other).collect())
    }

    fn nodes(&self) -> Result<Vec<NodeSpec>, Failure> {
        let text = self.read(NODES)?;
        let broken =
            |error| Failure::usage(format!("{}: {error}", self.root.join(NODES).display()));
        text.lines().map(|line| line.parse().map_err(broken)).collect()
    }

    fn write_nodes(&self, nodes: &[NodeSpec]) -> Result<(), Failure> {
        let text: String = nodes.iter().map(|node| format!("{node}\n")).collect();
        self.write(NODES, text.as_bytes(), false)
    }

    /// Issues a node's certificate, and writes all of its credentials to its subdirectory.
    fn issue(&self, node: &NodeSpec) -> Result<(), Failure> {
        let mut params = params(node.name.as_str(), Duration::from_secs(NODE_DAYS * 24 * 3600));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

        let names = ["localhost", "127.0.0.1", "::1", "node.ringkv"].into_iter();
        let shared = self.shared_hosts()?;
        let names = node.hosts.iter().chain(&shared).map(String::as_str).chain(names).map(host);
        params.subject_alt_names = names.collect::<Result<_, _>>()?;
        params.subject_alt_names.push(uri(&format!("ringkv://node/{}", node.name))?);
        params.subject_alt_names.dedup();

        let (mut certificate, key) = self.sign(params)?;
        let ca = first_certificate(&self.read(CA_CERTIFICATES)?);
        let (subject, issuer) = subject_and_issuer(&ca)?;
        if subject != issuer {
            // Clients that trust only the root need the intermediate CA.
            certificate.push_str(&ca);
        }

        let dir = Self::at(&self.node_dir(node.name.as_str()));
        make_directory(&dir.root)?;
        dir.write(CA_CERTIFICATES, self.read(CA_CERTIFICATES)?.as_bytes(), false)?;
        if let Some(token) = self.admin_token()? {
            let token = Token::parse(token.trim()).ok_or_else(|| {
                Failure::usage(format!(
                    "invalid token in {}: expected `rk_<id>_<secret>`",
                    self.root.join(ADMIN_TOKEN).display()
                ))
            })?;
            dir.write(ADMIN_FINGERPRINT, format!("{}\n", token.fingerprint()).as_bytes(), false)?;
        }

        dir.write(KEY, key.as_bytes(), true)?;
        dir.write(CERTIFICATE, certificate.as_bytes(), false)
    }

    fn write_ca_certificates(&self, certificates: &str) -> Result<(), Failure> {
        self.write(CA_CERTIFICATES, certificates.as_bytes(), false)?;
        for node in self.nodes()? {
            let dir = Self::at(&self.node_dir(node.name.as_str()));
            dir.write(CA_CERTIFICATES, certificates.as_bytes(), false)?;
        }
        Ok(())
    }

    /// Signs a certificate with the newest CA, and returns it with its new key.
    fn sign(&self, params: CertificateParams) -> Result<(String, String), Failure> {
        let ca = KeyPair::from_pem(&self.read(CA_KEY)?).map_err(|it| failed(&it))?;
        let certificate = first_certificate(&self.read(CA_CERTIFICATES)?);
        if !is_key_of(&certificate, &ca)? {
            // This happens if `add_ca` was interrupted between its two writes.
            let message = format!("{CA_KEY} does not match the newest CA certificate");
            return Err(Failure::new(Exit::Conflict, message)
                .with_hint("put that CA's key there, or run `kvctl credentials renew --new-ca` to create a new CA"));
        }
        let issuer = Issuer::from_ca_cert_pem(&certificate, ca).map_err(|it| failed(&it))?;
        let key = new_key()?;
        let signed = params.signed_by(&key, &issuer).map_err(|it| failed(&it))?;
        foreign_ca::verify(&signed.pem(), &certificate)?;
        Ok((signed.pem(), key.serialize_pem()))
    }

    fn read(&self, name: &str) -> Result<String, Failure> {
        let path = self.root.join(name);
        let is_pem = path.extension().is_some_and(|it| it == "crt" || it == "key");
        let text = File::open(&path).and_then(if is_pem { read_pem } else { read_small });
        text.map_err(|error| {
            if error.kind() == std::io::ErrorKind::InvalidData {
                return file_failure("read", &path, &error);
            }
            let hint = match name == CA_KEY && self.exist() {
                true => {
                    "this command needs the CA key: put it there until the command has finished"
                }
                false => "run `kvctl credentials init` to create credentials",
            };
            file_failure("read", &path, &error).with_hint(hint)
        })
    }

    fn write(&self, name: &str, bytes: &[u8], is_secret: bool) -> Result<(), Failure> {
        let path = self.root.join(name);
        let temporary = self.root.join(format!(".{name}.new"));
        let mode = if is_secret { 0o600 } else { 0o644 };
        let _ = fs::remove_file(&temporary);
        let written = File::options().create_new(true).write(true).mode(mode).open(&temporary);
        let written = written.and_then(|mut file| file.write_all(bytes));
        let replaced = written.and_then(|()| fs::rename(&temporary, &path));
        replaced.map_err(|error| file_failure("write", &path, &error))
    }
}

fn make_directory(path: &Path) -> Result<(), Failure> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| file_failure("create", path, &error))
}

/// Generates a P-256 key. It is universally supported, and other algorithms make each handshake
/// many times slower for a node.
fn new_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| failed(&error))
}

fn new_ca(key: &KeyPair) -> Result<String, Failure> {
    // Each CA needs a unique name, because verifiers identify the issuer by name.
    let name = format!("ringkv authority {:08x}", rand::random::<u32>());
    let mut params = params(&name, Duration::from_secs(CA_DAYS * 24 * 3600));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = params.self_signed(key).map_err(|error| failed(&error))?;
    Ok(certificate.pem())
}

/// Returns the parameters common to all certificates.
fn params(name: &str, valid_for: Duration) -> CertificateParams {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let epoch = date_time_ymd(1970, 1, 1);
    let mut params = CertificateParams::default();
    params.not_before = epoch + now.saturating_sub(CLOCK_SKEW_MAX);
    params.not_after = epoch + now + valid_for;
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params
}

fn host(name: &str) -> Result<SanType, Failure> {
    match name.parse::<IpAddr>() {
        Ok(address) => Ok(SanType::IpAddress(address)),
        Err(_) => name.try_into().map(SanType::DnsName).map_err(|error| failed(&error)),
    }
}

fn uri(text: &str) -> Result<SanType, Failure> {
    text.try_into().map(SanType::URI).map_err(|error| failed(&error))
}

/// Returns the first certificate of a PEM bundle, which is the newest.
fn first_certificate(certificates: &str) -> String {
    let end = certificates.find(PEM_END).map_or(certificates.len(), |at| at + PEM_END.len());
    certificates[..end].to_owned()
}

/// Returns the DER-encoded subject and issuer names of a certificate.
fn subject_and_issuer(pem: &str) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    let unreadable = || Failure::usage("cannot parse a certificate in the credentials directory");
    let (_, pem) = parse_x509_pem(pem.as_bytes()).map_err(|_malformed| unreadable())?;
    let certificate = pem.parse_x509().map_err(|_malformed| unreadable())?;
    let names = [certificate.subject(), certificate.issuer()];
    let [subject, issuer] = names.map(|name| name.as_raw().to_vec());
    Ok((subject, issuer))
}

fn is_key_of(certificate: &str, key: &KeyPair) -> Result<bool, Failure> {
    let unreadable = || Failure::usage("cannot parse the CA certificate in ca.crt");
    let (_, pem) = parse_x509_pem(certificate.as_bytes()).map_err(|_malformed| unreadable())?;
    let certificate = pem.parse_x509().map_err(|_malformed| unreadable())?;
    Ok(certificate.public_key().subject_public_key.data.as_ref() == key.public_key_raw())
}

fn failed(error: &dyn std::fmt::Display) -> Failure {
    Failure::new(Exit::CheckFailed, format!("cannot create a certificate: {error}"))
}

fn file_failure(verb: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::usage(format!("cannot {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests;
