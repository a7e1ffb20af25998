//! Formats names for use in messages.

pub use kvapi::words::count;
use placement::PartitionId;

/// Maximum number of names in a list. The rest are counted.
const NAMED_MAX: usize = 5;
/// Maximum number of partitions in a list.
const PARTITIONS_MAX: usize = 16;

/// `n1, n2 or n3`.
pub fn any_of(names: impl IntoIterator<Item = impl ToString>) -> String {
    list(names, "or")
}

/// `n1, n2 and n3`.
pub fn all_of(names: impl IntoIterator<Item = impl ToString>) -> String {
    list(names, "and")
}

pub fn sorted(names: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut names: Vec<String> = names.into_iter().collect();
    names.sort();
    names
}

/// Formats a list of partition numbers, truncated if it is long.
pub fn format_partitions(partitions: &[PartitionId]) -> String {
    let noun = if partitions.len() == 1 { "partition" } else { "partitions" };
    let named: Vec<String> =
        partitions.iter().take(PARTITIONS_MAX).map(ToString::to_string).collect();
    let more = if partitions.len() > PARTITIONS_MAX { ", ..." } else { "" };
    format!("{noun} {}{more}", named.join(", "))
}

fn list(names: impl IntoIterator<Item = impl ToString>, last: &str) -> String {
    let mut names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    let hidden = names.len().saturating_sub(NAMED_MAX);
    if hidden > 0 {
        names.truncate(NAMED_MAX);
        names.push(format!("{hidden} more"));
    }
    match names.split_last() {
        Some((only, [])) => only.clone(),
        Some((end, others)) => format!("{} {last} {end}", others.join(", ")),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_joined_and_long_lists_are_truncated() {
        assert_eq!(any_of(["n1"]), "n1");
        assert_eq!(any_of(["n1", "n2", "n3"]), "n1, n2 or n3");
        assert_eq!(all_of(["n1", "n2"]), "n1 and n2");
        assert_eq!(any_of(["a", "b", "c", "d", "e", "f", "g"]), "a, b, c, d, e or 2 more");
        assert_eq!(count(1_u32, "partition"), "1 partition");
        assert_eq!(count(0_u32, "partition"), "0 partitions");
    }
}
