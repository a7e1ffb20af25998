//! The process and its machine: memory, clocks, threads, sockets and panics.

pub mod clock;
pub mod dated;
pub mod fatal;
pub mod listen;
pub mod memory;
pub mod response_reservation;
pub mod stall;
pub(crate) mod threads;
pub(crate) mod timer;
pub(crate) mod wakes;
