//! Node configuration, from flags, environment variables and a file.
//!
//! Each setting is declared once, in [`declare`]. Its flag, its `KVNODE_*` variable and its key in
//! the file derive from its name. The order of precedence is flag, environment, file, default.
//! Defaults for memory, threads and open files depend on the [`Machine`]. Unknown flags and keys
//! are rejected by name. A setting never holds a secret, only the path to one.

mod declare;
mod descriptors;
mod error;
mod help;
mod load;
mod minimums;
mod shared;
mod sizing;
mod value;

pub use declare::Config;
pub use descriptors::DescriptorShares;
pub use error::ConfigError;
pub use load::{Invocation, load};
pub use machine::{Machine, MemorySource};
pub use sizing::malloc_arenas;
pub use value::{ByteSize, HostPort};

#[cfg(test)]
mod tests;
