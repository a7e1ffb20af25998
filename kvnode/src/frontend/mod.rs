//! Code that the HTTP and Redis frontends share: accepting connections, authentication, limits and
//! quotas.

pub(crate) mod accept;
mod admit;
pub(crate) mod auth;
pub mod limits;
pub(crate) mod quotas;
pub(crate) mod reading;
pub mod rejection;
pub(crate) mod response_memory;
pub(crate) mod slots;
pub mod state;
