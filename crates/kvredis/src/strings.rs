//! Error messages that several commands share, worded as in Redis.

pub(crate) const NOT_AN_INTEGER: &str = "value is not an integer or out of range";
pub(crate) const NOT_A_FLOAT: &str = "value is not a valid float";
pub(crate) const OVERFLOW: &str = "increment or decrement would overflow";
pub(crate) const SYNTAX: &str = "syntax error";
pub(crate) const WRONG_TYPE: &str =
    "WRONGTYPE Operation against a key holding the wrong kind of value";
pub(crate) const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// A value is longer than the limit.
pub const TOO_LONG: &str = "string exceeds maximum allowed size (proto-max-bulk-len)";
/// The client's token does not allow the command.
pub const FORBIDDEN: &str =
    "NOPERM this user has no permissions to access one of the keys used as arguments";
pub(crate) const HASH_TOO_LONG: &str = "the hash would exceed the value size limit";
