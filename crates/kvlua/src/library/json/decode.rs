//! `cjson.decode`. Like Lua CJSON, it accepts any bytes in strings, and numbers such as `+1`,
//! `0x10` and `nan`.

use mlua::{Error, Lua, Result, Table, Value};

use super::Settings;
use crate::budget::Meter;

pub(super) fn decode(lua: &Lua, text: &[u8], settings: Settings) -> Result<Value> {
    let mut decoder = Decoder { meter: Meter::new(lua), settings, text, at: 0, token_start: 0 };
    let value = decoder.document()?;
    match decoder.token()? {
        Token::End => Ok(value),
        other => Err(decoder.unexpected("the end", &other)),
    }
}

enum Token {
    Punctuation(u8),
    Scalar(Value),
    Invalid(&'static str),
    End,
}

/// An array or object whose end has not been read yet.
struct Open {
    table: Table,
    close: u8,
    count: i64,
}

struct Decoder<'a> {
    meter: Meter<'a>,
    settings: Settings,
    text: &'a [u8],
    at: usize,
    token_start: usize,
}

impl Decoder<'_> {
    /// Parses one value iteratively, so that deep nesting cannot overflow the thread's stack.
    fn document(&mut self) -> Result<Value> {
        let mut stack = Vec::new();
        let first = self.token()?;
        let root = self.value(first, &mut stack)?;
        while let Some(open) = stack.last_mut() {
            let Some((key, token)) = self.entry(open.close, open.count)? else {
                stack.pop();
                continue;
            };
            open.count += 1;
            let table = open.table.clone();
            table.raw_set(key, self.value(token, &mut stack)?)?;
        }
        Ok(root)
    }

    /// Returns the value that starts with `token`. A table is returned empty and pushed onto the
    /// stack.
    fn value(&mut self, token: Token, stack: &mut Vec<Open>) -> Result<Value> {
        let close = match token {
            Token::Scalar(value) => return Ok(value),
            Token::Punctuation(b'[') => b']',
            Token::Punctuation(b'{') => b'}',
            other => return Err(self.unexpected("value", &other)),
        };
        if stack.len() == self.settings.decode_depth_max {
            return Err(Error::runtime(format!(
                "Found too many nested data structures ({}) at character {}",
                stack.len() + 1,
                self.at
            )));
        }
        let table = self.meter.lua.create_table()?;
        stack.push(Open { table: table.clone(), close, count: 0 });
        Ok(Value::Table(table))
    }

    /// Parses the key of the next entry and the first token of its value, given that `count`
    /// entries precede it. Returns `None` at the closing bracket.
    fn entry(&mut self, close: u8, count: i64) -> Result<Option<(Value, Token)>> {
        let is_array = close == b']';
        let first = match self.token()? {
            Token::Punctuation(byte) if byte == close => return Ok(None),
            token if count == 0 => token,
            Token::Punctuation(b',') => self.token()?,
            other if is_array => return Err(self.unexpected("comma or array end", &other)),
            other => return Err(self.unexpected("comma or object end", &other)),
        };
        match first {
            token if is_array => Ok(Some((Value::Integer(count + 1), token))),
            Token::Scalar(key @ Value::String(_)) => match self.token()? {
                Token::Punctuation(b':') => Ok(Some((key, self.token()?))),
                other => Err(self.unexpected("colon", &other)),
            },
            other => Err(self.unexpected("object key string", &other)),
        }
    }

    fn token(&mut self) -> Result<Token> {
        self.meter.value()?;
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        self.token_start = self.at;
        let (token, length) = match self.text[self.at..] {
            [] | [0, ..] => (Token::End, 0),
            [b'"', ..] => return self.string(),
            [byte @ (b'[' | b']' | b'{' | b'}' | b',' | b':'), ..] => (Token::Punctuation(byte), 1),
            [b't', b'r', b'u', b'e', ..] => (Token::Scalar(Value::Boolean(true)), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Scalar(Value::Boolean(false)), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Scalar(Value::NULL), 4),
            _ => self.number(),
        };
        self.at += length;
        Ok(token)
    }

    fn number(&self) -> (Token, usize) {
        let rest = &self.text[self.at..];
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let word = &rest[..rest.iter().take_while(is_part).count()];
        let word = str::from_utf8(word).unwrap_or_default();
        let (sign, digits) = word.strip_prefix('-').map_or((1.0, word), |digits| (-1.0, digits));
        let number = match digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
            Some(digits) => u64::from_str_radix(digits, 16).ok().map(|it| sign * it as f64),
            None => word.parse().ok().filter(|_| !word.starts_with('.')),
        };
        let is_standard = matches!(
            digits.as_bytes(),
            [b'1'..=b'9', ..] | [b'0'] | [b'0', b'.' | b'e' | b'E', ..]
        );
        match number.filter(|_| is_standard || self.settings.decodes_invalid_numbers) {
            Some(number) => (Token::Scalar(Value::Number(number)), word.len()),
            None if matches!(rest, [b'-' | b'0'..=b'9', ..]) => {
                (Token::Invalid("invalid number"), 0)
            }
            None => (Token::Invalid("invalid token"), 0),
        }
    }

    fn string(&mut self) -> Result<Token> {
        let mut bytes = Vec::new();
        self.at += 1;

        let reason = loop {
            self.meter.steps(1)?;
            let (byte, length) = match self.text[self.at..] {
                [] | [0, ..] => break "unexpected end of string",
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Token::Scalar(Value::String(self.meter.lua.create_string(bytes)?)));
                }
                [b'\\', b'u', ..] => {
                    let Some(character) = self.unicode_escape() else {
                        break "invalid unicode escape code";
                    };
                    bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());
                    self.at += 6 * character.len_utf16();
                    continue;
                }
                [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => (byte, 2),
                [b'\\', b'b', ..] => (0x08, 2),
                [b'\\', b'f', ..] => (0x0C, 2),
                [b'\\', b'n', ..] => (b'\n', 2),
                [b'\\', b'r', ..] => (b'\r', 2),
                [b'\\', b't', ..] => (b'\t', 2),
                [b'\\', ..] => break "invalid escape code",
                [byte, ..] => (byte, 1),
            };
            bytes.push(byte);
            self.at += length;
        };

        self.token_start = self.at;
        Ok(Token::Invalid(reason))
    }

    /// Decodes one `\uXXXX` escape, or a surrogate pair.
    fn unicode_escape(&self) -> Option<char> {
        let unit = |at: usize| {
            let digits = self.text.get(at..at + 6)?.strip_prefix(b"\\u")?;
            let add =
                |unit: u16, digit: &u8| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16);
            digits.iter().try_fold(0, add)
        };
        char::decode_utf16([self.at, self.at + 6].into_iter().map_while(unit)).next()?.ok()
    }

    fn unexpected(&self, expected: &str, token: &Token) -> Error {
        let found = match token {
            Token::Punctuation(b'[') => "T_ARR_BEGIN",
            Token::Punctuation(b']') => "T_ARR_END",
            Token::Punctuation(b'{') => "T_OBJ_BEGIN",
            Token::Punctuation(b'}') => "T_OBJ_END",
            Token::Punctuation(b',') => "T_COMMA",
            Token::Punctuation(_) => "T_COLON",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::Invalid(reason) => reason,
            Token::End => "T_END",
        };
        let position = self.token_start + 1;
        Error::runtime(format!("Expected {expected} but found {found} at character {position}"))
    }
}
