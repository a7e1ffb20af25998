//! What only a cluster with nodes of version 0.6.0 needs. The next floor deletes it.

pub(crate) mod atomic;
pub(crate) mod reads;
