//! The configuration of a node: flags, environment and file, which are one thing in three forms.
//!
//! A setting is declared once, in [`declare`]; its flag, its `KVNODE_*` variable and its key in the
//! file follow from its name. A flag outweighs the environment, that the file, that the default.
//! Defaults for memory, threads and open files follow the [`Machine`].
//! What is not known is refused by name. Secrets are never settings, only the files that hold them.

mod declare;
mod descriptors;
mod error;
mod help;
mod load;
mod machine;
mod minimums;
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
