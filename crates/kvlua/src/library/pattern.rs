//! Lua 5.1 patterns (reference manual, section 5.4.1), with metered backtracking and bounded
//! recursion.
//!
//! The matcher in Lua's C library can be neither interrupted nor kept from overflowing the stack.

use std::ops::Range;

use mlua::{Error, Lua, Result};

use crate::budget::Meter;

/// As in Lua 5.1.
const CAPTURES_MAX: usize = 32;
/// The nesting limit for repetitions and captures, as in Lua 5.2 and later.
const DEPTH_MAX: usize = 200;

#[derive(Clone, Debug)]
pub(super) enum Capture {
    Open(usize),
    Position(usize),
    Text(Range<usize>),
}

pub(super) struct Matcher<'a> {
    pub(super) meter: Meter<'a>,
    pub(super) subject: &'a [u8],
    pub(super) captures: Vec<Capture>,
    pub(super) is_anchored: bool,
    pattern: &'a [u8],
}

impl<'a> Matcher<'a> {
    /// `may_anchor` is false for `gmatch`, where a leading `^` is an ordinary character.
    pub(super) fn new(
        lua: &'a Lua,
        subject: &'a [u8],
        pattern: &'a [u8],
        may_anchor: bool,
    ) -> Self {
        // In Lua 5.1 a pattern ends at its first zero byte.
        let pattern = &pattern[..memchr::memchr(0, pattern).unwrap_or(pattern.len())];
        let is_anchored = may_anchor && pattern.first() == Some(&b'^');
        let pattern = &pattern[usize::from(is_anchored)..];
        Self { meter: Meter::new(lua), subject, captures: Vec::new(), is_anchored, pattern }
    }

    /// Returns the first match at or after `from`.
    pub(super) fn find(&mut self, from: usize) -> Result<Option<Range<usize>>> {
        for start in from..=self.subject.len() {
            self.captures.clear();
            if let Some(end) = self.matches(start, 0, 0)? {
                return Ok(Some(start..end));
            }
            if self.is_anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Matches the pattern from `item` against the subject from `at`, and returns where the match
    /// ends.
    fn matches(&mut self, mut at: usize, mut item: usize, depth: usize) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime("pattern too complex"));
        }

        loop {
            self.meter.steps(2)?;
            let next = match self.pattern[item..] {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.subject.len()).then_some(at)),
                [b'(', b')', ..] => return self.open(Capture::Position(at), at, item + 2, depth),
                [b'(', ..] => return self.open(Capture::Open(at), at, item + 1, depth),
                [b')', ..] => return self.close(at, item + 1, depth),
                [b'%', b'b', open, close, ..] => {
                    self.balanced(at, open, close)?.map(|end| (end, item + 4))
                }
                [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
                [b'%', b'f', ..] => self.frontier(at, item + 2)?.map(|next| (at, next)),
                [b'%', digit @ b'0'..=b'9', ..] => {
                    self.repeated_capture(at, digit)?.map(|end| (end, item + 2))
                }
                _ => {
                    let class = self.class(item)?;
                    let after = item + class.len();
                    let counts = match self.pattern.get(after) {
                        Some(b'?') => Some((0, 1)),
                        Some(b'*') => Some((0, usize::MAX)),
                        Some(b'+') => Some((1, usize::MAX)),
                        Some(b'-') => return self.shortest(at, class, after + 1, depth),
                        _ => None,
                    };
                    if let Some(counts) = counts {
                        return self.longest(at, class, counts, after + 1, depth);
                    }
                    self.accepts(at, class)?.then_some((at + 1, after))
                }
            };

            let Some(next) = next else { return Ok(None) };
            (at, item) = next;
        }
    }

    fn longest(
        &mut self,
        at: usize,
        class: &[u8],
        (count_min, count_max): (usize, usize),
        rest: usize,
        depth: usize,
    ) -> Result<Option<usize>> {
        let mut count = 0;
        while count < count_max && self.accepts(at + count, class)? {
            count += 1;
        }
        for count in (count_min..=count).rev() {
            if let Some(end) = self.matches(at + count, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn shortest(
        &mut self,
        mut at: usize,
        class: &[u8],
        rest: usize,
        depth: usize,
    ) -> Result<Option<usize>> {
        loop {
            let end = self.matches(at, rest, depth + 1)?;
            if end.is_some() || !self.accepts(at, class)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open(
        &mut self,
        new: Capture,
        at: usize,
        rest: usize,
        depth: usize,
    ) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        self.captures.push(new);
        let end = self.matches(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: usize, depth: usize) -> Result<Option<usize>> {
        let innermost = self.captures.iter().enumerate().rev().find_map(|(index, capture)| {
            if let Capture::Open(start) = capture { Some((index, *start)) } else { None }
        });
        let (index, start) = innermost.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
        self.captures[index] = Capture::Text(start..at);
        let end = self.matches(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(end)
    }

    fn balanced(&mut self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.subject.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut unclosed = 1_usize;
        for (index, byte) in self.subject.iter().enumerate().skip(at + 1) {
            self.meter.steps(1)?;
            if *byte == close {
                unclosed -= 1;
                if unclosed == 0 {
                    return Ok(Some(index + 1));
                }
            } else if *byte == open {
                unclosed += 1;
            }
        }
        Ok(None)
    }

    /// Matches a `%f` frontier. Returns the pattern position after the set, if the subject enters
    /// the set at `at`.
    fn frontier(&mut self, at: usize, item: usize) -> Result<Option<usize>> {
        if self.pattern.get(item) != Some(&b'[') {
            return Err(Error::runtime("missing '[' after '%f' in pattern"));
        }
        let set = self.class(item)?;
        let before = at.checked_sub(1).map_or(0, |index| self.subject[index]);
        let current = self.subject.get(at).copied().unwrap_or(0);
        Ok((!contains(set, before) && contains(set, current)).then_some(item + set.len()))
    }

    fn repeated_capture(&mut self, at: usize, digit: u8) -> Result<Option<usize>> {
        match digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index))) {
            Some(Capture::Text(range)) => {
                let text = &self.subject[range.clone()];
                self.meter.steps(text.len() / 16)?;
                Ok(self.subject[at..].starts_with(text).then_some(at + text.len()))
            }
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Open(_)) | None => Err(Error::runtime("invalid capture index")),
        }
    }

    /// Returns the character class that begins at `item`: a character, an escape or a set.
    fn class(&mut self, item: usize) -> Result<&'a [u8]> {
        let rest = &self.pattern[item..];
        match rest {
            [b'%'] => Err(Error::runtime("malformed pattern (ends with '%')")),
            [b'%', ..] => Ok(&rest[..2]),
            [b'[', ..] => {
                // The first member may be a `]`.
                let mut end = if rest.get(1) == Some(&b'^') { 2 } else { 1 };
                while let Some(member) = rest.get(end) {
                    end += if *member == b'%' { 2 } else { 1 };
                    if rest.get(end) == Some(&b']') {
                        self.meter.steps(end)?;
                        return Ok(&rest[..=end]);
                    }
                }
                Err(Error::runtime("malformed pattern (missing ']')"))
            }
            _ => Ok(&rest[..1]),
        }
    }

    fn accepts(&mut self, at: usize, class: &[u8]) -> Result<bool> {
        self.meter.steps(class.len())?;
        Ok(self.subject.get(at).is_some_and(|byte| contains(class, *byte)))
    }
}

fn contains(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => escape_contains(*letter, byte),
        [b'[', b'^', members @ .., b']'] => !set_contains(members, byte),
        [b'[', members @ .., b']'] => set_contains(members, byte),
        _ => class == [byte],
    }
}

fn set_contains(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (is_member, rest) = match members {
            [] => return false,
            [b'%', letter, rest @ ..] => (escape_contains(*letter, byte), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
        members = rest;
    }
}

fn escape_contains(letter: u8, byte: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member != letter.is_ascii_uppercase()
}
