//! Tests of authorization: each endpoint with each kind of token, and cross-site requests.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvapi::stream::Stream;
use kvapi::token::Token;
use kvapi::{ClientCredentials, Security};
use kvcore::Revision;
use kvcore::cluster::{AccessToken, AccessTokenId, AccessTokens, Scopes};
use rustls::crypto::ring::default_provider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::TestServer;
use super::fake::{Fake, first_view};
use crate::frontend::auth::{Caller, Need};
use crate::frontend::limits::ClientLimits;
use crate::http::AuditLog;
use crate::tls::tests::Authority;

/// A server with credentials, and a token of each kind.
struct Secured {
    server: TestServer,
    authority: Authority,
    tokens: Vec<(&'static str, Token)>,
}

fn kinds() -> [(&'static str, Scopes); 5] {
    let (read, write) = (vec![Bytes::from("a/")], vec![Bytes::from("a/w/")]);
    [
        ("keys", Scopes { read, write, ..Scopes::default() }),
        ("metrics", Scopes { metrics: true, ..Scopes::default() }),
        ("view", Scopes { view: true, ..Scopes::default() }),
        ("admin", Scopes { admin: true, ..Scopes::default() }),
        ("expired", Scopes { admin: true, ..Scopes::default() }),
    ]
}

impl Secured {
    async fn start() -> Self {
        let authority = Authority::new();
        let fake = Fake::uninitialised();
        let mut state = (*first_view().state).clone();
        let mut tokens = Vec::new();
        for (number, (name, scopes)) in (1..).zip(kinds()) {
            let token = Token::new(number, [number as u8; 32]);
            let expires_at_ms = (name == "expired").then_some(0);
            let known =
                AccessToken { name: name.to_owned(), hash: token.hash(), scopes, expires_at_ms };
            state.access_tokens.by_id.insert(AccessTokenId(number), known);
            tokens.push((name, token));
        }
        state.access_tokens.is_set_up = true;
        fake.publish_state(Arc::new(state));
        let credentials = Some(authority.node("n1"));
        let audit = AuditLog::open(authority.directory.path().join("audit")).ok();
        let server =
            TestServer::start_with(fake, ClientLimits::default(), credentials, audit).await;
        Self { server, authority, tokens }
    }

    /// Publishes a view with modified tokens.
    fn change_tokens(&self, change: impl FnOnce(&mut AccessTokens)) {
        let mut state = (*self.server.app.service().view().unwrap().state).clone();
        change(&mut state.access_tokens);
        state.revision = Revision(state.revision.get() + 1);
        self.server.fake.publish_state(Arc::new(state));
    }

    async fn connect(&self) -> Stream {
        self.connect_with(None).await
    }

    async fn connect_with(&self, certificate: Option<(&[u8], &[u8])>) -> Stream {
        let credentials = ClientCredentials {
            authorities: self.authority.certificate.as_bytes(),
            certificate,
            token: None,
        };
        let address = self.server.address.to_string();
        let stream = TcpStream::connect(&address).await.unwrap();
        let security = Security::new(&credentials).unwrap();
        security.connect(stream, &address).await.unwrap()
    }

    /// Sends a request with the named token. Returns the status and the raw response.
    async fn ask(&self, token: Option<&str>, request: &str, body: &str) -> (u16, String) {
        let stream = self.connect().await;
        let token =
            token.map(|name| self.tokens.iter().find(|it| it.0 == name).unwrap().1.reveal());
        let token = token.map(|it| format!("Authorization: Bearer {it}\r\n")).unwrap_or_default();
        exchange(stream, request, &token, body).await
    }

    /// Like `request`, but with Basic credentials, as a browser sends them after a login.
    async fn browse(&self, token: &str, request: &str) -> (u16, String) {
        let token = &self.tokens.iter().find(|it| it.0 == token).unwrap().1;
        let text = token.reveal();
        let (id, secret) = text.trim_start_matches("rk_").split_once('_').unwrap();
        let login = STANDARD.encode(format!("{id}:{secret}"));
        let stream = self.connect().await;
        exchange(stream, request, &format!("Authorization: Basic {login}\r\n"), "").await
    }
}

async fn exchange(mut stream: Stream, request: &str, headers: &str, body: &str) -> (u16, String) {
    let length = body.len();
    let head = format!(
        "{request} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\nConnection: close\r\n\
         Content-Length: {length}\r\n{headers}\r\n{body}"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut answer = Vec::new();
    // The server may close the connection without a TLS `close_notify`.
    let _ = stream.read_to_end(&mut answer).await;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.unwrap_or_else(|| panic!("{request}: {answer:?}")), answer)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_is_open_to_those_tokens_that_allow_it_and_to_no_others() {
    let secured = Secured::start().await;
    let all = ["keys", "metrics", "view", "admin"];
    let batch = |key: &str, op: &str| {
        format!(
            "{{\"ops\":[{{\"op\":\"get\",\"key\":\"a/1\"}},{{\"op\":\"{op}\",\"key\":\"{key}\"}}]}}"
        )
    };
    let own: Vec<(String, String, &[&str])> = vec![
        ("GET /v1/kv/a/1".into(), String::new(), &["keys", "admin"]),
        ("HEAD /v1/kv/a%2F1".into(), String::new(), &["keys", "admin"]),
        ("GET /v1/kv64/YS8x".into(), String::new(), &["keys", "admin"]),
        ("GET /v1/kv/b/1".into(), String::new(), &["admin"]),
        ("GET /v1/kv/%61%2f1".into(), String::new(), &["keys", "admin"]),
        ("GET /v1/kv//a/1".into(), String::new(), &["admin"]),
        ("PUT /v1/kv/a/1".into(), "v".into(), &["admin"]),
        ("PUT /v1/kv/a/w/1".into(), "v".into(), &["keys", "admin"]),
        ("PUT /v1/kv64/YS93LzE".into(), "v".into(), &["keys", "admin"]),
        ("POST /v1/kv/a/w/1?op=append".into(), "v".into(), &["keys", "admin"]),
        ("POST /v1/kv/a/1?op=incr".into(), String::new(), &["admin"]),
        ("DELETE /v1/kv/a/w/1".into(), String::new(), &["keys", "admin"]),
        ("DELETE /v1/kv/a/1".into(), String::new(), &["admin"]),
        ("GET /v1/locate/b/1".into(), String::new(), &all),
        ("GET /v1/kv?prefix=a/".into(), String::new(), &["keys", "admin"]),
        ("GET /v1/kv?prefix=a".into(), String::new(), &["admin"]),
        ("GET /v1/kv".into(), String::new(), &["admin"]),
        ("GET /v1/watch?prefix=b/".into(), String::new(), &["admin"]),
        ("POST /v1/watch?prefix=".into(), String::new(), &["admin"]),
        ("POST /v1/batch".into(), batch("a/w/1", "delete"), &["keys", "admin"]),
        ("POST /v1/batch".into(), batch("a/2", "delete"), &["admin"]),
        ("POST /v1/batch".into(), batch("b/2", "get"), &["admin"]),
    ];
    for (request, body, allowed) in own {
        // Watches are not tested with the admin token.
        let skipped = if request.contains("watch") { Some("admin") } else { None };
        check(&secured, &request, &body, allowed, skipped).await;
    }
    // All other endpoints, taken from the OpenAPI description.
    let (_, description) = secured.ask(Some("view"), "GET /openapi.json", "").await;
    let json = description.split_once("\r\n\r\n").unwrap().1;
    let description: serde_json::Value = serde_json::from_str(json).unwrap();
    let mut count = 0;
    for (path, item) in description["paths"].as_object().unwrap() {
        if path.contains("{key}") || ["/v1/kv", "/v1/batch", "/v1/watch"].contains(&path.as_str()) {
            continue;
        }
        for method in item.as_object().unwrap().keys() {
            let allowed: &[&str] = match (path.as_str(), method.as_str()) {
                ("/livez" | "/readyz", _) => continue,
                ("/metrics", _) => &["metrics", "admin"],
                ("/version" | "/v1/ring", _) => &all,
                ("/v1/admin/contents", _) => &["admin"],
                (path, "get") if path.starts_with("/v1/admin/") => &["view", "admin"],
                (path, _) if path.starts_with("/v1/admin/") => &["admin"],
                (path, method) => panic!("no expected scopes for {method} {path}"),
            };
            let path = path.replace("{partition}", "0").replace("{plan}", "1");
            let request = format!("{} {path}", method.to_uppercase());
            check(&secured, &request, "{}", allowed, None).await;
            count += 1;
        }
    }
    assert!(count > 20, "{count} calls");
    assert_eq!(secured.ask(None, "GET /livez", "").await.0, 200);
    assert_eq!(secured.ask(Some("expired"), "GET /livez", "").await.0, 200);
    assert_eq!(secured.ask(None, "GET /readyz", "").await.0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_browser_logs_in_to_look_and_to_do_nothing_else() {
    let secured = Secured::start().await;
    for path in ["/ui/", "/ui/live"] {
        let (status, answer) = secured.ask(None, &format!("GET {path}"), "").await;
        assert_eq!(status, 401, "{answer}");
        assert!(answer.contains("www-authenticate: Basic "), "{answer}");
        assert!(answer.contains("id=\"page\""), "{answer}");
    }
    assert_eq!(secured.ask(None, "GET /ui/style.css", "").await.0, 200);
    assert_eq!(secured.ask(None, "GET /", "").await.0, 307);
    assert_eq!(secured.browse("view", "GET /").await.0, 307);
    for (token, request, wanted) in [
        ("view", "GET /ui/", 200),
        ("view", "GET /ui/live?key=a", 200),
        ("admin", "GET /ui/", 200),
        ("keys", "GET /ui/", 403),
        ("expired", "GET /ui/", 401),
        ("admin", "POST /ui/", 401),
        ("admin", "GET /v1/admin/status", 401),
        ("admin", "GET /v1/kv/a/1", 401),
        ("admin", "GET /uix", 401),
    ] {
        let (status, answer) = secured.browse(token, request).await;
        assert_eq!(status, wanted, "{request} with {token}: {answer}");
    }
    assert_eq!(secured.ask(Some("view"), "GET /ui/", "").await.0, 200);
}

async fn check(
    secured: &Secured,
    request: &str,
    body: &str,
    allowed: &[&str],
    skipped: Option<&str>,
) {
    for token in [None, Some("expired")] {
        let (status, answer) = secured.ask(token, request, body).await;
        assert_eq!(status, 401, "{request} with {token:?}");
        assert!(answer.contains("www-authenticate: Bearer"), "{answer}");
    }
    for (name, _) in kinds().into_iter().filter(|(name, _)| *name != "expired") {
        if Some(name) == skipped {
            continue;
        }
        let (status, answer) = secured.ask(Some(name), request, body).await;
        let is_allowed = !matches!(status, 401 | 403);
        assert_eq!(is_allowed, allowed.contains(&name), "{request} with {name}: {answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_what_is_encrypted_is_taken_and_operators_are_put_on_record() {
    let secured = Secured::start().await;
    let stream = TcpStream::connect(secured.server.address).await.unwrap();
    let (status, answer) = exchange(Stream::Plain(stream), "GET /livez", "", "").await;
    assert!(status == 400 && answer.contains("tls-required"), "{answer}");

    secured.ask(Some("admin"), "GET /v1/admin/settings?token=rk_1_2", "").await;
    assert_eq!(secured.ask(Some("keys"), "GET /v1/admin/settings", "").await.0, 403);
    assert_eq!(secured.ask(None, "GET /v1/admin/settings", "").await.0, 401);
    let audit = secured.authority.directory.path().join("audit");
    let written = std::fs::read_to_string(&audit).unwrap();
    let lines: Vec<serde_json::Value> =
        written.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.len(), 3, "{written}");
    assert_eq!(lines[0]["call"], "GET /v1/admin/settings");
    assert_eq!((&lines[0]["caller"], &lines[0]["outcome"]), (&"admin".into(), &"begun".into()));
    assert_eq!(lines[1]["outcome"], "400", "there is no such parameter");
    assert_eq!((&lines[2]["caller"], &lines[2]["outcome"]), (&"keys".into(), &"403".into()));
    assert!(!written.contains("rk_"), "{written}");

    // If the audit log is not writable, admin requests are rejected, but data requests still succeed.
    std::fs::remove_file(&audit).unwrap();
    for place in ["a folder", "a pipe that nobody reads"] {
        match place {
            "a folder" => std::fs::create_dir(&audit).unwrap(),
            _ => rustix::fs::mkfifoat(rustix::fs::CWD, &audit, 0o600.into()).unwrap(),
        }
        let (status, answer) = secured.ask(Some("admin"), "GET /v1/admin/settings", "").await;
        assert!(status == 503 && answer.contains("not-audited"), "{place}: {answer}");
        let _ = std::fs::remove_dir(&audit);
    }
    assert_eq!(secured.ask(Some("keys"), "PUT /v1/kv/a/w/1", "v").await.0, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_exchanged_in_a_cheap_way_whatever_the_client_prefers() {
    let secured = Secured::start().await;
    let mut provider = default_provider();
    provider.kx_groups = vec![SECP384R1, SECP256R1];
    let mut roots = RootCertStore::empty();
    let authority = secured.authority.certificate.as_bytes();
    roots.add(CertificateDer::from_pem_slice(authority).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(provider));
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let stream = TcpStream::connect(secured.server.address).await.unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
    let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), SECP256R1.name());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_another_site_orders_nothing() {
    let server = TestServer::founded().await;
    let ask = async |host: &str, origin: &str, content_type: &str| {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let request = format!(
            "POST /v1/admin/plan/stage HTTP/1.1\r\nHost: {host}\r\n{origin}Content-Type: {content_type}\r\n\
             Connection: close\r\nContent-Length: 2\r\n\r\n{{}}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8_lossy(&answer).into_owned()
    };
    const JSON: &str = "application/json";
    for (host, origin) in [
        ("evil.example", ""),
        ("evil.example:7400", ""),
        ("127.0.0.1", "Origin: http://evil.example\r\n"),
        ("127.0.0.1:7400", "Origin: http://127.0.0.1:8000\r\n"),
        ("localhost", "Origin: null\r\n"),
        ("localhost", "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: no-cors\r\n"),
    ] {
        let answer = ask(host, origin, JSON).await;
        assert!(answer.starts_with("HTTP/1.1 403") && answer.contains("foreign-site"), "{answer}");
    }
    assert!(ask("127.0.0.1", "", "text/plain").await.starts_with("HTTP/1.1 415"));
    for (host, origin) in [
        ("127.0.0.1:7400", "Origin: http://127.0.0.1:7400\r\n"),
        ("[::1]:1", ""),
        ("localhost", ""),
        ("localhost", "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: navigate\r\n"),
    ] {
        let answer = ask(host, origin, JSON).await;
        assert!(!answer.contains("foreign-site") && !answer.contains("415"), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_id_of_a_token_opens_nothing_without_its_secret() {
    let mut secured = Secured::start().await;
    secured.tokens.push(("forged", Token::new(secured.tokens[0].1.id, [99; 32])));
    assert_eq!(secured.ask(Some("forged"), "GET /v1/ring", "").await.0, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_token_in_a_nodes_files_counts_only_until_the_cluster_has_taken_it_over() {
    let mut secured = Secured::start().await;
    let first = Token::new(99, [99; 32]);
    let file = secured.authority.directory.path().join("n1/admin.token.sha256");
    std::fs::write(file, first.fingerprint()).unwrap();
    secured.server.app.credentials().unwrap().renew().unwrap();
    secured.tokens.push(("first", first));
    for (is_set_up, status) in [(false, 200), (true, 401)] {
        secured.change_tokens(|tokens| tokens.is_set_up = is_set_up);
        assert_eq!(secured.ask(Some("first"), "GET /v1/ring", "").await.0, status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_was_let_in_may_go_on_only_until_the_token_expires() {
    let secured = Secured::start().await;
    secured.change_tokens(|tokens| {
        tokens.by_id.values_mut().for_each(|token| token.expires_at_ms = Some(1000));
    });
    let app = &secured.server.app;
    let caller = Caller::known(app, &secured.tokens[0].1).ok().flatten().unwrap();
    assert!(caller.may_still(app, Need::Read(b"a/")));
    secured.server.fake.wait(1000);
    assert!(!caller.may_still(app, Need::Read(b"a/")));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_operators_certificate_stands_for_a_token() {
    let secured = Secured::start().await;
    for (holder, status) in [("operator", 200), ("node/n2", 401), ("other", 401)] {
        let (certificate, key) = secured.authority.issue(&format!("ringkv://{holder}"));
        let stream = secured.connect_with(Some((certificate.as_bytes(), key.as_bytes()))).await;
        assert_eq!(exchange(stream, "GET /v1/ring", "", "").await.0, status, "{holder}");
    }
}
