//! The decisions that can lose data if they are wrong. They use no I/O and no clock.
//!
//! Any clock may have been wrong at any time. The numbers of the recovery points give their true order.

pub mod access;
pub mod holds;
pub mod integrity;
pub mod newest;
pub mod order;
pub mod point;
pub mod resume;
pub mod retention;
#[cfg(test)]
mod tests;
