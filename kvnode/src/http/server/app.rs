//! The state that all HTTP requests share.

use std::ops::Deref;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::Extensions;
use http::header::{CONTENT_LENGTH, HeaderValue};
use kvapi::ProblemCode;
use placement::Epoch;

use super::audit::AuditLog;
use super::offload::Offload;
use super::problem::{RETRY_AFTER_SECONDS, SEED_HINT};
use super::slow::SlowRequests;
use crate::frontend::quotas::Quotas;
use crate::frontend::rejection::ApiError;
use crate::frontend::state::Frontend;
use crate::http::admin::ui;
use crate::http::kv::ring::RenderedRing;
use crate::service::AdminService;

/// What the requests of one HTTP server share.
#[derive(Debug)]
pub struct App {
    frontend: Arc<Frontend>,
    admin: Arc<dyn AdminService>,
    name_value: HeaderValue,
    pub(crate) rendered_ring: RenderedRing,
    pub(crate) last_look: ui::LastLook,
    pub(super) offload: Offload,
    pub(super) slow: SlowRequests,
    pub(super) security: HttpSecurity,
}

/// By which names clients reach the node, and where admin requests are recorded.
#[derive(Clone, Debug, Default)]
pub struct HttpSecurity {
    /// Names by which clients reach the node, beside those that the directory has.
    pub host_names: Vec<String>,
    /// Origins whose pages may call the API.
    pub allowed_origins: Vec<String>,
    /// Where calls of operators are put on record.
    pub audit: Option<AuditLog>,
}

impl Deref for App {
    type Target = Frontend;

    fn deref(&self) -> &Frontend {
        &self.frontend
    }
}

impl App {
    /// The state of a server for keys and administration.
    pub fn new(frontend: Arc<Frontend>, admin: Arc<dyn AdminService>) -> Self {
        let name = admin.node_name().as_str();
        Self {
            name_value: HeaderValue::from_str(name).expect("names are legal in headers"),
            frontend,
            admin,
            rendered_ring: RenderedRing::default(),
            last_look: ui::LastLook::default(),
            offload: Offload::new(),
            slow: SlowRequests::default(),
            security: HttpSecurity::default(),
        }
    }

    /// The node, for administration.
    pub fn admin(&self) -> &dyn AdminService {
        &*self.admin
    }

    /// The same state with these settings.
    #[must_use]
    pub fn with_security(self, security: HttpSecurity) -> Self {
        Self { security, ..self }
    }

    /// Names by which clients reach the node, beside those that the directory has.
    pub fn host_names(&self) -> &[String] {
        &self.security.host_names
    }

    /// What there is for the sender of a request with these extensions.
    pub fn quotas_of<'a>(&'a self, extensions: &'a Extensions) -> &'a Quotas {
        extensions.get::<Arc<Quotas>>().map_or(self.quotas(), Arc::as_ref)
    }

    /// Name of this node as a header value.
    pub fn name_value(&self) -> &HeaderValue {
        &self.name_value
    }

    /// Writes a problem into its answer, with the epoch in force here unless it names another. Headers that
    /// the answer has already stay.
    pub fn write_problem(&self, refusal: ApiError, answer: &mut Response) {
        let mut problem = refusal.into_problem();
        if problem.epoch == Epoch::ZERO {
            problem.epoch = self.service().epoch();
        }
        if problem.code == ProblemCode::ClusterNotInitialised
            && let Some(seed) = self.admin.seed_in_cluster()
        {
            problem.detail =
                format!("this node is empty, and {seed}, which has not admitted it yet");
            problem.hint = Some(SEED_HINT.to_owned());
        }
        let (head, body) = problem.to_response(RETRY_AFTER_SECONDS).into_parts();
        *answer.status_mut() = head.status;
        answer.headers_mut().extend(head.headers);
        answer.headers_mut().remove(CONTENT_LENGTH);
        *answer.body_mut() = Body::from(body);
    }
}
