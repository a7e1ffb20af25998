//! Converts errors for scripts and clients.
//!
//! mlua raises the error of a Rust function as userdata. A script never sees the userdata: it gets
//! a string or a table.

use mlua::{Error, Function, Lua, Result, Value};

use crate::budget::{self, Limit};
use crate::missing::{self, Missing};

/// The chunk name of every script.
pub(crate) const SCRIPT_NAME: &str = "@user_script";
/// The chunk name of `sandbox.lua`.
pub(crate) const SANDBOX_NAME: &str = "=sandbox";
/// Longer error messages are truncated in replies.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// How many stack frames are searched for the script's own code.
const FRAMES_MAX: usize = 8;

/// An error reply raised by the `redis` library.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct CommandError {
    /// The error code and message.
    pub(crate) text: String,
    /// Whether a command has returned the error.
    pub(crate) is_from_host: bool,
}

/// Adds the script's position to the error of a library function, as Lua does.
pub(crate) fn locate(lua: &Lua, error: Error) -> Error {
    let Error::RuntimeError(text) = error else { return error };
    Error::RuntimeError(format!("{}{text}", position(line(lua))))
}

/// Converts an error that a script has caught. Fails if the error must not be caught.
///
/// As in Redis, `pcall` gets the text of an error reply, and other error handlers get a table.
pub(crate) fn caught(lua: &Lua, (error, wants_text): (Value, bool)) -> Result<Value> {
    if is_out_of_memory(&error) {
        return Err(Limit::Memory.exceeded(lua));
    }
    budget::charge(lua, 0)?;
    if !is_from_host(&error) {
        missing::note_error(lua);
    }

    let string = |text: &[u8]| lua.create_string(text).map(Value::String);
    match &error {
        Value::Error(error) => match root(error).downcast_ref() {
            Some(CommandError { text, .. }) if !wants_text => {
                lua.create_table_from([("err", text.as_str())]).map(Value::Table)
            }
            _ => string(message(error).as_bytes()),
        },
        Value::String(text) => without_sandbox(&text.as_bytes()).map_or(Ok(error.clone()), string),
        Value::Table(table) if wants_text => {
            let text: Value = table.raw_get("err")?;
            Ok(if text.is_string() { text } else { error })
        }
        _ => Ok(error),
    }
}

/// An error that ended a script.
pub(crate) struct Uncaught {
    /// The error code and message.
    pub(crate) text: String,
    /// The script's line, or `None` if the script ended in a tail call.
    pub(crate) line: Option<usize>,
    /// Whether `redis.call` has raised the error of its command.
    pub(crate) is_from_host: bool,
}

impl Uncaught {
    /// Describes an error. Call it before the stack is unwound if possible. Halts the run if memory
    /// is exhausted.
    pub(crate) fn new(lua: &Lua, error: &Value) -> Self {
        if is_out_of_memory(error) {
            budget::halt(lua, Limit::Memory.halt());
        }
        let line = line(lua);
        let text = match error {
            Value::Error(error) if root(error).downcast_ref::<CommandError>().is_some() => {
                message(error)
            }
            Value::Error(error) => format!("ERR {}", message(error)),
            Value::String(text) => match without_sandbox(&text.as_bytes()) {
                Some(text) => format!("ERR {}{}", position(line), truncated(text)),
                None => format!("ERR {}", truncated(&text.as_bytes())),
            },
            Value::Table(table) => match table.raw_get("err") {
                Ok(Value::String(text)) => truncated(&text.as_bytes()),
                _ => "ERR unknown error".to_owned(),
            },
            other => format!("ERR {}", other.to_string().unwrap_or_default()),
        };
        Self { text, line, is_from_host: is_from_host(error) }
    }
}

/// Records an uncaught error, unless the script has raised it by calling `raise`, which is Lua's
/// `error`. Call it from the error handler.
pub(crate) fn note_unless_deliberate(lua: &Lua, raise: &Function) {
    if Missing::of(lua) != Missing::LookedUp {
        return;
    }

    // Level 0 is the handler.
    let is_deliberate = lua.inspect_stack(1, |frame| frame.function() == *raise);
    let is_in_script =
        lua.inspect_stack(2, |frame| frame.source().source.as_deref() == Some(SCRIPT_NAME));
    if is_deliberate != Some(true) || is_in_script != Some(true) {
        missing::note_error(lua);
    }
}

fn is_from_host(error: &Value) -> bool {
    let Value::Error(error) = error else { return false };
    root(error).downcast_ref::<CommandError>().is_some_and(|error| error.is_from_host)
}

/// Whether an error is, or was caused by, a failed allocation.
pub(crate) fn is_out_of_memory(error: &Value) -> bool {
    match error {
        Value::Error(error) => matches!(root(error), Error::MemoryError(_)),
        Value::String(text) => *text == "not enough memory",
        _ => false,
    }
}

/// Returns the text of an error, without mlua's traceback.
pub(crate) fn message(error: &Error) -> String {
    match root(error) {
        Error::RuntimeError(message) | Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    }
}

fn root(mut error: &Error) -> &Error {
    while let Error::CallbackError { cause, .. } | Error::BadArgument { cause, .. } = error {
        error = cause;
    }
    error
}

fn line(lua: &Lua) -> Option<usize> {
    (0..FRAMES_MAX).find_map(|level| {
        lua.inspect_stack(level, |frame| {
            let is_script = frame.source().source.as_deref() == Some(SCRIPT_NAME);
            is_script.then(|| frame.current_line())?
        })?
    })
}

fn position(line: Option<usize>) -> String {
    line.map(|line| format!("{}:{line}: ", &SCRIPT_NAME[1..])).unwrap_or_default()
}

/// Strips a leading position in `sandbox.lua`, which would be meaningless to a user. Returns `None`
/// if the message has none.
fn without_sandbox(text: &[u8]) -> Option<&[u8]> {
    let rest = text.strip_prefix(&SANDBOX_NAME.as_bytes()[1..])?.strip_prefix(b":")?;
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    rest[digits..].strip_prefix(b": ")
}

fn truncated(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(MESSAGE_BYTES_MAX)]).into_owned()
}
