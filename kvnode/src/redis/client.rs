//! The context in which a command accesses keys: who has sent it, and how long it may take.

use std::time::Instant;

use kvredis::{Context, Reply};

use super::errors::{api_error_reply, request_error_reply};
use super::serve::RedisServer;
use crate::admission::Ticket;
use crate::frontend::auth::{Caller, Permission};
use crate::router::RequestOptions;
use crate::rpc::error::RequestError;
use crate::service::KeyService;

/// Executes commands on behalf of a caller.
#[derive(Clone, Copy)]
pub struct Client<'a> {
    pub server: &'a RedisServer,
    pub caller: &'a Caller,
    pub ticket: &'a Ticket,
    pub deadline: Instant,
}

impl<'a> Client<'a> {
    /// Starts a timeout, for a command without a ticket.
    pub fn new(server: &'a RedisServer, caller: &'a Caller) -> Self {
        Self { server, caller, ticket: Ticket::NONE, deadline: server.next_deadline() }
    }

    /// Returns the client for one of a command's parts. A split command can have any number of parts, so
    /// each gets a timeout of its own.
    pub fn for_part(self, parts: usize) -> Self {
        if parts > 1 { Self { deadline: self.server.next_deadline(), ..self } } else { self }
    }

    pub fn service(&self) -> &'a dyn KeyService {
        self.server.frontend.service()
    }

    pub fn options(&self) -> RequestOptions {
        RequestOptions { direct: false, deadline: self.deadline }
    }

    pub fn context(&self) -> Context {
        let value_bytes_max = self.server.frontend.limits().value_bytes_max;
        Context { now_ms: self.service().clock_ms(), value_bytes_max }
    }

    /// Checks the caller's permissions.
    pub fn require<'b>(
        &self,
        needs: impl IntoIterator<Item = Permission<'b>>,
    ) -> Result<(), Reply> {
        needs.into_iter().try_for_each(|need| self.caller.require(need)).map_err(api_error_reply)
    }

    pub fn failure(&self, error: impl Into<RequestError>) -> Reply {
        request_error_reply(&self.server.frontend, error.into())
    }
}
