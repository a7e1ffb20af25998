//! Tests of credentials, with a CA that each test creates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType};
use tempfile::TempDir;

use super::*;

/// A CA, and a directory for the files that it issues.
pub struct TestCa {
    pub directory: TempDir,
    pub certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    pub fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("{:x}", rand::random::<u64>()));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        Self { directory: TempDir::new().unwrap(), certificate, issuer }
    }

    /// Issues a certificate for `uri`. Returns the certificate and its key.
    pub fn issue(&self, uri: &str) -> (String, String) {
        let names = vec!["node.ringkv".to_owned(), "127.0.0.1".to_owned()];
        let mut params = CertificateParams::new(names).unwrap();
        params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }

    /// Writes a node's credential files, and returns their directory.
    pub fn files_of(&self, name: &str) -> PathBuf {
        let directory = self.directory.path().join(name);
        fs::create_dir_all(&directory).unwrap();
        let (certificate, key) = self.issue(&format!("ringkv://node/{name}"));
        fs::write(directory.join(CA_BUNDLE), &self.certificate).unwrap();
        fs::write(directory.join(CERTIFICATE), certificate).unwrap();
        fs::write(directory.join(KEY), key).unwrap();
        fs::set_permissions(directory.join(KEY), fs::Permissions::from_mode(0o640)).unwrap();
        directory
    }

    pub fn node(&self, name: &str) -> Credentials {
        Credentials::load(self.files_of(name), NodeName::parse(name).unwrap(), false).unwrap()
    }
}

#[test]
fn credentials_that_cannot_be_used_are_rejected_and_the_file_is_named() {
    let ca = TestCa::new();
    let load = |files: PathBuf, name: &str| {
        let loaded = Credentials::load(files, NodeName::parse(name).unwrap(), false);
        loaded.err().map(|error| error.to_string()).unwrap_or_default()
    };
    assert_eq!(load(ca.files_of("n1"), "n1"), "");
    assert!(load(ca.files_of("n2"), "n1").contains("is the certificate of n2"));

    let files = ca.files_of("n1");
    fs::set_permissions(files.join(KEY), fs::Permissions::from_mode(0o644)).unwrap();
    assert!(load(files, "n1").contains("node.key is readable by all users"));

    let files = ca.files_of("n1");
    fs::write(files.join(CA_BUNDLE), TestCa::new().certificate).unwrap();
    assert!(load(files, "n1").contains("check that ca.crt contains its CA"));

    for name in [CA_BUNDLE, CERTIFICATE] {
        let files = ca.files_of("n1");
        fs::copy(files.join(KEY), files.join(name)).unwrap();
        let error = load(files, "n1");
        assert!(error.contains(name) && error.contains("file contains no certificate"), "{error}");
    }

    let files = ca.files_of("n1");
    fs::write(files.join(KEY), ca.issue("ringkv://node/n1").1).unwrap();
    assert!(load(files.clone(), "n1").contains("node.crt"), "the key of another certificate");
    fs::remove_file(files.join(CERTIFICATE)).unwrap();
    assert!(load(files, "n1").contains("cannot read"));
}

#[test]
fn new_files_are_loaded_once_they_match() {
    let ca = TestCa::new();
    let credentials = ca.node("n1");
    assert!(!credentials.reload().unwrap());
    let files = ca.directory.path().join("n1");
    let (certificate, key) = ca.issue("ringkv://node/n1");
    fs::write(files.join(CERTIFICATE), certificate).unwrap();
    let error = credentials.reload().unwrap_err().to_string();
    assert!(error.contains("the private key does not match"), "{error}");
    fs::write(files.join(KEY), key).unwrap();
    assert!(credentials.reload().unwrap());
    assert!(!credentials.reload().unwrap());
    assert!(credentials.expires_in() > Duration::from_secs(3600));
}

#[test]
fn a_new_ca_must_first_be_trusted_beside_the_old_ca() {
    let (old, new) = (TestCa::new(), TestCa::new());
    let credentials = old.node("n1");
    let files = old.directory.path().join("n1");
    let install = |from: &TestCa| {
        let (certificate, key) = from.issue("ringkv://node/n1");
        fs::write(files.join(CA_BUNDLE), &from.certificate).unwrap();
        fs::write(files.join(CERTIFICATE), certificate).unwrap();
        fs::write(files.join(KEY), key).unwrap();
    };
    install(&new);
    let rejected = credentials.reload().unwrap_err().to_string();
    assert!(rejected.contains("check that it belongs to this cluster"), "{rejected}");

    install(&old);
    fs::write(files.join(CA_BUNDLE), format!("{}{}", old.certificate, new.certificate)).unwrap();
    assert!(credentials.reload().unwrap());
    install(&new);
    assert!(credentials.reload().unwrap());
}

#[tokio::test]
async fn a_connection_that_closes_without_a_byte_is_not_called_unencrypted() {
    let ca = TestCa::new();
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    drop(TcpStream::connect(socket.local_addr().unwrap()).await.unwrap());
    let (stream, _) = socket.accept().await.unwrap();
    let error = ca.node("n1").accept_node(stream).await.err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "{error}");
}

#[test]
fn a_certificate_for_servers_only_starts_a_node_but_does_not_replace_a_complete_one() {
    let (ca, key) = (TestCa::new(), KeyPair::generate().unwrap());
    let (credentials, files) = (ca.node("n1"), ca.directory.path().join("n1"));
    let mut params = CertificateParams::new(["node.ringkv".to_owned()]).unwrap();
    params.subject_alt_names.push(SanType::URI("ringkv://node/n1".try_into().unwrap()));
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    fs::write(files.join(CERTIFICATE), params.signed_by(&key, &ca.issuer).unwrap().pem()).unwrap();
    fs::write(files.join(KEY), key.serialize_pem()).unwrap();
    let error = credentials.reload().unwrap_err().to_string();
    assert!(error.contains("clientAuth"), "{error}");
    assert!(Credentials::load(files, NodeName::parse("n1").unwrap(), false).is_ok());
}
