//! Tests of the HTTP frontend over raw sockets: requests and responses, byte by byte.

mod bodies;
mod connections;
mod contents;
mod cors;
mod cuts;
mod description;
pub(crate) mod fake;
mod golden;
mod http2;
mod http2_client;
mod keys;
mod maintenance;
mod methods;
mod multiplex;
mod page;
mod plans;
mod problems;
mod ranges;
mod raw;
mod scans;
mod secured;
mod txn;
mod writes;

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{App, AuditLog, HttpSecurity, HttpServer, serve};
use crate::frontend::limits::ClientLimits;
use crate::frontend::state::Frontend;
use crate::observability::metrics::Metrics;
use crate::tls::Credentials;
use fake::FakeNode;
use raw::RawClient;

/// An in-process HTTP server on a fake node.
struct TestServer {
    app: Arc<App>,
    fake: Arc<FakeNode>,
    address: SocketAddr,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl TestServer {
    async fn start(fake: FakeNode, limits: ClientLimits) -> Self {
        Self::start_with(fake, limits, None, None).await
    }

    async fn start_with(
        fake: FakeNode,
        limits: ClientLimits,
        credentials: Option<Credentials>,
        audit: Option<AuditLog>,
    ) -> Self {
        // The host name that these tests send.
        let security =
            HttpSecurity { host_names: vec!["t".to_owned()], audit, ..HttpSecurity::default() };
        Self::start_secured(fake, limits, credentials, security).await
    }

    async fn start_secured(
        fake: FakeNode,
        limits: ClientLimits,
        credentials: Option<Credentials>,
        security: HttpSecurity,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopping) = watch::channel(false);
        let metrics = Arc::new(Metrics::new());
        let fake = Arc::new(fake);
        let frontend = Frontend::new(fake.clone(), limits, metrics, stopping.clone());
        let app = App::new(Arc::new(frontend.with_credentials(credentials)), fake.clone());
        let app = Arc::new(app.with_security(security));
        let task = tokio::spawn(serve(listener, HttpServer::new(Arc::clone(&app)), stopping));
        Self { app, fake, address, stop, task }
    }

    async fn bootstrapped() -> Self {
        Self::start(FakeNode::bootstrapped(), ClientLimits::default()).await
    }

    async fn connect(&self) -> RawClient {
        RawClient::connect(self.address).await
    }

    fn backend(&self) -> &FakeNode {
        &self.fake
    }
}
