//! Glob patterns such as `user:*`, for keys and setting names.

/// Whether a text matches a pattern. `*` matches any bytes, `?` any one byte, and `[a-c]` and
/// `[^a-c]` one byte from a set. `\` escapes the next byte. Runs in
/// `O(pattern.len() * text.len())`.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    // As in Redis, `**` does not match an empty text.
    if text.is_empty() {
        return pattern.is_empty() || pattern == b"*";
    }
    let mut at = 0;
    let mut read = 0;
    // The backtracking point: after a mismatch, the last `*` consumes one more byte.
    let mut star: Option<(usize, usize)> = None;
    while read < text.len() {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            star = Some((at, read));
            continue;
        }
        if let Some(length) = one(&pattern[at..], text[read]) {
            (at, read) = (at + length, read + 1);
        } else if let Some((after, from)) = star {
            (at, read) = (after, from + 1);
            star = Some((after, from + 1));
        } else {
            return false;
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

/// Returns the literal prefix that every match of a pattern begins with.
#[must_use]
pub fn prefix(pattern: &[u8]) -> &[u8] {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..special.unwrap_or(pattern.len())]
}

/// Matches a byte against the first element of a pattern. Returns the element's length if it
/// matches.
fn one(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'\\', literal, ..] => (*literal == byte).then_some(2),
        [b'[', set @ ..] => match_set(set, byte).map(|length| length + 1),
        [literal, ..] => (*literal == byte).then_some(1),
    }
}

/// Matches a byte against a set, given without its opening bracket. Returns the set's length if it
/// matches. An unclosed set extends to the end of the pattern.
fn match_set(set: &[u8], byte: u8) -> Option<usize> {
    let is_negated = set.first() == Some(&b'^');
    let mut at = usize::from(is_negated);
    let mut is_found = false;
    loop {
        at += match &set[at..] {
            [] => break,
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', literal, ..] => {
                is_found |= *literal == byte;
                2
            }
            [one, b'-', other, ..] => {
                is_found |= (*one.min(other)..=*one.max(other)).contains(&byte);
                3
            }
            [literal, ..] => {
                is_found |= *literal == byte;
                1
            }
        };
    }
    (is_found != is_negated).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let cases = [
            ("*", "", true),
            ("**", "anything", true),
            ("", "", true),
            ("", "a", false),
            ("user:*", "user:1", true),
            ("user:*", "use", false),
            ("key:1??", "key:123", true),
            ("key:1??", "key:12", false),
            ("*a*b", "xaxxbxb", true),
            ("*a*b", "xaxxbxc", false),
            ("[a-c]x", "bx", true),
            ("[c-a]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("[^a-c]x", "dx", true),
            ("[ab", "b", true),
            ("[\\]]", "]", true),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("a\\", "a\\", true),
        ];
        for (pattern, text, expected) in cases {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
        let long = "a".repeat(4000);
        let pattern = format!("{}b", "a*".repeat(2000));
        assert!(
            !matches(pattern.as_bytes(), long.as_bytes()),
            "backtracking must not be exponential"
        );
    }

    #[test]
    fn the_literal_prefix_ends_at_the_first_special_byte() {
        assert_eq!(prefix(b"user:*"), b"user:");
        assert_eq!(prefix(b"a\\*"), b"a");
        assert_eq!(prefix(b"{shop}/1"), b"{shop}/1");
        assert_eq!(prefix(b"*"), b"");
    }
}
