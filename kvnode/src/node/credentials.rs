//! Reloads the TLS credentials, and warns before they expire.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::access::FIRST_TOKEN_NAME;
use kvadmin::status::millis;
use kvadmin::view::View;
use kvapi::alarms::AlarmKind;
use kvapi::moment::utc;
use kvapi::words::span;
use kvcore::cluster::{AccessToken, ClusterCommand, Scopes};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::Node;
use crate::observability::alarms::Alarms;
use crate::router::Router;
use crate::tls::Credentials;
use crate::view::ViewHandle;

/// Interval for checking the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for storing the initial admin token in group 0.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before that is retried.
const SET_UP_PAUSE: Duration = Duration::from_secs(1);

impl Node {
    /// Returns whether the certificate has expired by the cluster's time, which one wrong clock does
    /// not change.
    #[must_use]
    pub fn has_expired_certificate(&self) -> bool {
        self.local.credentials().is_some_and(|credentials| has_expired(credentials, &self.router))
    }
}

fn has_expired(credentials: &Credentials, router: &Router) -> bool {
    let now_s = i64::try_from(router.clock_ms() / 1000).unwrap_or(i64::MAX);
    credentials.expires_s() < now_s
}

/// Reloads the credentials and sets up the admin token. Runs until the node stops.
pub(super) async fn maintain_credentials(
    credentials: Credentials,
    alarms: Alarms,
    view: ViewHandle,
    router: Arc<Router>,
) {
    tokio::join!(
        reload(&credentials, &alarms, &router),
        set_up_tokens(&credentials, &view, &router)
    );
}

/// Reloads the files periodically and on SIGHUP.
async fn reload(credentials: &Credentials, alarms: &Alarms, router: &Router) {
    if credentials.is_optional() {
        let reason = "this node accepts plaintext connections: once all nodes and clients have \
            credentials, restart it without --tls-optional";
        alarms.set_condition(AlarmKind::TlsOptional, Some(reason.to_owned()));
        tracing::warn!("{reason}");
    }

    let mut ticks = interval(RELOAD_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut hangups = signal(SignalKind::hangup()).ok();
    let mut has_failed = false;
    loop {
        let is_sighup = tokio::select! {
            _ = ticks.tick() => false,
            Some(()) = async { hangups.as_mut()?.recv().await } => true,
        };

        match credentials.reload() {
            Ok(is_new) => {
                has_failed = false;
                alarms.set_condition(AlarmKind::CredentialsUnusable, None);
                if is_new {
                    let left = span(millis(credentials.expires_in()));
                    tracing::info!("new credentials are in use; the certificate expires in {left}");
                }
            }
            // The files are replaced one at a time, so they may not match yet.
            Err(_) if !has_failed && !is_sighup => has_failed = true,
            Err(error) => {
                let reason = format!("the previous credentials stay in use: {error}");
                if alarms.set_condition(AlarmKind::CredentialsUnusable, Some(reason.clone())) {
                    tracing::error!("new credentials cannot be used; {reason}");
                }
            }
        }
        warn_of_expiry(credentials, alarms);

        let reason =
            "clients and peers reject this node, because its certificate or its CA has expired";
        let reason = has_expired(credentials, router).then(|| reason.to_owned());
        alarms.set_condition(AlarmKind::CertificateExpired, reason);
    }
}

fn warn_of_expiry(credentials: &Credentials, alarms: &Alarms) {
    let reason = credentials.is_renewal_overdue().then(|| {
        let verb = if credentials.expires_in().is_zero() { "expired" } else { "expires" };
        let time = utc(u64::try_from(credentials.expires_s()).unwrap_or(0).saturating_mul(1000));
        format!(
            "this node's certificate {verb} at {time}: check its issuer, or renew it with `kvctl \
             credentials renew`, which also warns if the CA is the cause"
        )
    });
    if alarms.set_condition(AlarmKind::CertificateExpiring, reason.clone())
        && let Some(reason) = reason
    {
        tracing::warn!("{reason}");
    }
}

/// Stores the initial admin token in the cluster state, so that it can be revoked.
async fn set_up_tokens(credentials: &Credentials, view: &ViewHandle, router: &Router) {
    let is_due = |view: &View| !view.state.access_tokens.is_set_up;
    let Some((id, hash)) = credentials.first_token() else { return };
    loop {
        view.wait_until(is_due).await;
        let scopes = Scopes { admin: true, ..Scopes::default() };
        let token =
            AccessToken { name: FIRST_TOKEN_NAME.to_owned(), hash, scopes, expires_at_ms: None };
        let command = ClusterCommand::SetUpAccess { id, token };
        if let Err(error) = router.cluster(command, Instant::now() + SET_UP_TIMEOUT).await {
            tracing::debug!(%error, "the cluster has not taken over the operators' token yet");
        }
        // Wait for the local view to show the token. If the command failed, the loop retries it.
        sleep(SET_UP_PAUSE).await;
    }
}
