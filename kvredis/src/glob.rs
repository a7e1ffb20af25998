//! Patterns such as `user:*`, for the names of keys and settings.

/// Whether a text matches a pattern: `*` stands for any bytes, `?` for one, `[a-c]` and `[^a-c]` for one out of a set, and
/// `\` takes the byte after it literally. It takes no longer than the lengths of both multiplied.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    // As in Redis, `**` does not match an empty text.
    if text.is_empty() {
        return pattern.is_empty() || pattern == b"*";
    }
    let (mut at, mut read) = (0, 0);
    // Where to go on if the rest does not match: the last `*` then stands for one byte more.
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

/// The bytes that all texts begin with which match a pattern.
#[must_use]
pub fn prefix(pattern: &[u8]) -> &[u8] {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..special.unwrap_or(pattern.len())]
}

/// Length of what stands for one byte at the beginning of a pattern, if the byte matches it.
fn one(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'\\', literal, ..] => (*literal == byte).then_some(2),
        [b'[', set @ ..] => in_set(set, byte).map(|length| length + 1),
        [literal, ..] => (*literal == byte).then_some(1),
    }
}

/// Length of a set without its first bracket, if the byte is in it. A set that is not closed ends with the pattern.
fn in_set(set: &[u8], byte: u8) -> Option<usize> {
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
        let (long, pattern) = ("a".repeat(4000), format!("{}b", "a*".repeat(2000)));
        assert!(!matches(pattern.as_bytes(), long.as_bytes()), "and it does not take for ever");
    }

    #[test]
    fn what_a_pattern_begins_with_is_known() {
        assert_eq!(prefix(b"user:*"), b"user:");
        assert_eq!(prefix(b"a\\*"), b"a");
        assert_eq!(prefix(b"{shop}/1"), b"{shop}/1");
        assert_eq!(prefix(b"*"), b"");
    }
}
