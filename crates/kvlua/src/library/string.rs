//! Replacements for the `string` functions whose C implementations can do unbounded work.

use std::ops::Range;

use mlua::{Error, IntoLua, Lua, LuaString, MultiValue, Result, Value};

use super::Library;
use super::pattern::{Capture, Matcher};
use crate::budget::{Limit, memory_bytes_max};
use crate::value::Arguments;

pub(super) fn register(string: &Library<'_>, sandbox: &Library<'_>) -> Result<()> {
    string.function("rep", repeat)?;
    string.function("find", find)?;
    string.function("match", first_match)?;
    sandbox.function("scan", scan)?;
    sandbox.function("substitute", substitute)
}

fn repeat(lua: &Lua, (text, count): (Value, Value)) -> Result<LuaString> {
    let arguments = Arguments(lua, "rep");
    let text = arguments.string(1, text)?.as_bytes();
    let count = if text.is_empty() { 0 } else { arguments.number(2, count)? as usize };
    if text.len().saturating_mul(count) > memory_bytes_max(lua) {
        return Err(Limit::Memory.exceeded(lua));
    }
    lua.create_string(text.repeat(count))
}

fn find(lua: &Lua, values: (Value, Value, Value, bool)) -> Result<MultiValue> {
    let arguments = Arguments(lua, "find");
    let (subject, pattern, init, is_plain) = values;
    let subject = arguments.string(1, subject)?.as_bytes();
    let pattern = arguments.string(2, pattern)?.as_bytes();
    let from = offset(arguments.integer(3, init)?, subject.len());

    let mut before_zero = pattern.iter().take_while(|byte| **byte != 0);
    if is_plain || !before_zero.any(|byte| b"^$*+?.([%-".contains(byte)) {
        let start = memchr::memmem::find(&subject[from..], &pattern).map(|start| from + start);
        return Ok(start.map_or_else(nil, |start| bounds(&(start..start + pattern.len()))));
    }

    let mut matcher = Matcher::new(lua, &subject, &pattern, true);
    let Some(found) = matcher.find(from)? else { return Ok(nil()) };
    with_captures(bounds(&found), &matcher, &found, 0)
}

fn first_match(lua: &Lua, (subject, pattern, init): (Value, Value, Value)) -> Result<MultiValue> {
    let arguments = Arguments(lua, "match");
    let subject = arguments.string(1, subject)?.as_bytes();
    let pattern = arguments.string(2, pattern)?.as_bytes();
    let from = offset(arguments.integer(3, init)?, subject.len());
    let mut matcher = Matcher::new(lua, &subject, &pattern, true);
    let Some(found) = matcher.find(from)? else { return Ok(nil()) };
    with_captures(MultiValue::new(), &matcher, &found, 1)
}

/// Performs one step of `gmatch`, or of `gsub` with a function or table.
fn scan(lua: &Lua, values: (LuaString, LuaString, usize, bool)) -> Result<MultiValue> {
    let (subject, pattern, from, may_anchor) = values;
    let subject = subject.as_bytes();
    let pattern = pattern.as_bytes();
    let mut matcher = Matcher::new(lua, &subject, &pattern, may_anchor);
    let Some(found) = matcher.find(from)? else { return Ok(nil()) };
    with_captures(bounds(&found), &matcher, &found, 1)
}

/// `gsub` with a replacement string.
fn substitute(lua: &Lua, values: (Value, Value, Value, Value)) -> Result<(LuaString, i64)> {
    let arguments = Arguments(lua, "gsub");
    let (subject, pattern, template, count_max) = values;
    let subject = arguments.string(1, subject)?.as_bytes();
    let pattern = arguments.string(2, pattern)?.as_bytes();
    let template = lua.coerce_string(template)?.map(|template| template.as_bytes());
    let template =
        template.ok_or_else(|| arguments.invalid(3, "string/function/table expected"))?;
    let count_max = arguments.integer(4, count_max)?.unwrap_or(i64::MAX);

    let mut matcher = Matcher::new(lua, &subject, &pattern, true);
    let count_max = if matcher.is_anchored { count_max.min(1) } else { count_max };

    let mut output = Vec::new();
    let mut count = 0;
    let mut copied = 0;
    let mut from = 0;
    while count < count_max
        && let Some(found) = matcher.find(from)?
    {
        output.extend_from_slice(&subject[copied..found.start]);
        expand(&template, &mut matcher, &found, &mut output)?;

        count += 1;
        copied = found.end;
        from = found.end + usize::from(found.is_empty());
    }

    output.extend_from_slice(&subject[copied..]);
    Ok((lua.create_string(output)?, count))
}

fn expand(
    template: &[u8],
    matcher: &mut Matcher<'_>,
    found: &Range<usize>,
    output: &mut Vec<u8>,
) -> Result<()> {
    let bytes_max = memory_bytes_max(matcher.meter.lua);
    let mut bytes = template.iter().copied();
    while let Some(byte) = bytes.next() {
        matcher.meter.steps(1)?;
        // Lua 5.1 reads the string's terminating zero after a final `%`.
        match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
            None => output.push(byte),
            Some(b'0') => output.extend_from_slice(&matcher.subject[found.clone()]),
            Some(digit @ b'1'..=b'9') => match capture(matcher, found, (digit - b'1').into())? {
                Captured::Text(text) => output.extend_from_slice(text),
                Captured::Position(position) => output.extend(position.to_string().bytes()),
            },
            Some(escaped) => output.push(escaped),
        }
        if output.len() > bytes_max {
            return Err(Limit::Memory.exceeded(matcher.meter.lua));
        }
    }
    Ok(())
}

enum Captured<'a> {
    Text(&'a [u8]),
    Position(usize),
}

/// Returns the capture at `index`. A pattern without captures has the whole match as its first
/// capture.
fn capture<'a>(matcher: &Matcher<'a>, found: &Range<usize>, index: usize) -> Result<Captured<'a>> {
    match matcher.captures.get(index) {
        Some(Capture::Text(range)) => Ok(Captured::Text(&matcher.subject[range.clone()])),
        Some(Capture::Position(offset)) => Ok(Captured::Position(offset + 1)),
        Some(Capture::Open(_)) => Err(Error::runtime("unfinished capture")),
        None if index == 0 => Ok(Captured::Text(&matcher.subject[found.clone()])),
        None => Err(Error::runtime("invalid capture index")),
    }
}

fn with_captures(
    mut values: MultiValue,
    matcher: &Matcher<'_>,
    found: &Range<usize>,
    count_min: usize,
) -> Result<MultiValue> {
    let lua = matcher.meter.lua;
    for index in 0..matcher.captures.len().max(count_min) {
        values.push_back(match capture(matcher, found, index)? {
            Captured::Text(text) => Value::String(lua.create_string(text)?),
            Captured::Position(position) => position.into_lua(lua)?,
        });
    }
    Ok(values)
}

/// Converts a 1-based position to an offset. A negative position counts from the end.
fn offset(position: Option<i64>, length: usize) -> usize {
    let position = position.unwrap_or(1);
    let length = length as i64;
    (if position < 0 { length + position } else { position - 1 }).clamp(0, length) as usize
}

fn bounds(found: &Range<usize>) -> MultiValue {
    [found.start + 1, found.end].into_iter().map(|bound| Value::Integer(bound as i64)).collect()
}

fn nil() -> MultiValue {
    MultiValue::from_vec(vec![Value::Nil])
}
