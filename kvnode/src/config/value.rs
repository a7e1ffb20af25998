//! The value types of settings, with parsing from text and TOML and formatting as TOML.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kvinput::value;
use kvredis::multi::CrossTag;
use placement::{NodeName, Weight, Zone};

use crate::observability::logging::LogFormat;
use crate::redis::Pipeline;

/// How a flag takes its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The value is optional and defaults to `true`.
    Switch,
    /// A single value.
    One,
    /// Comma-separated values. The flag may be repeated.
    Many,
}

/// The value type of a setting.
pub trait Setting: Sized {
    const SHAPE: Shape = Shape::One;
    /// Description of the valid values, for error messages.
    const EXPECTED: &'static str;

    /// Parses a flag or an environment variable.
    fn from_text(text: &str) -> Option<Self>;

    /// Parses a value from the file. Numbers and Booleans may be quoted.
    fn from_toml(value: &toml::Value) -> Option<Self> {
        match value {
            toml::Value::String(text) => Self::from_text(text),
            toml::Value::Integer(_) | toml::Value::Float(_) | toml::Value::Boolean(_) => {
                Self::from_text(&value.to_string())
            }
            toml::Value::Datetime(_) | toml::Value::Array(_) | toml::Value::Table(_) => None,
        }
    }

    /// Formats the value for the file. Returns `None` if the setting is unset.
    fn to_toml(&self) -> Option<toml::Value>;
}

/// A number of bytes, such as `4096`, `64KiB` or `10GB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(usize);

const UNITS: [(&str, u32); 3] = [("GiB", 30), ("MiB", 20), ("KiB", 10)];

impl ByteSize {
    #[must_use]
    pub const fn of(bytes: usize) -> Self {
        Self(bytes)
    }

    /// Saturates at `usize::MAX`.
    #[must_use]
    pub fn of_u64(bytes: u64) -> Self {
        Self(usize::try_from(bytes).unwrap_or(usize::MAX))
    }

    #[must_use]
    pub const fn get(self) -> usize {
        self.0
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = UNITS.iter().find(|(_, shift)| self.0 != 0 && self.0.is_multiple_of(1 << shift));
        match unit {
            Some((unit, shift)) => write!(formatter, "{}{unit}", self.0 >> shift),
            None => write!(formatter, "{}", self.0),
        }
    }
}

impl Setting for ByteSize {
    const EXPECTED: &'static str = "a size such as `64KiB` or `1MiB`";

    fn from_text(text: &str) -> Option<Self> {
        // A plain byte count may exceed the range that `value::size` accepts.
        value::whole(text).ok().map(Self).or_else(|| value::size(text).ok().map(Self::of_u64))
    }

    fn to_toml(&self) -> Option<toml::Value> {
        // `10GB` would be printed as an odd number of KiB.
        let is_decimal = self.0.is_multiple_of(1_000_000) && !self.0.is_multiple_of(1 << 20);
        let has_unit = self.0 != 0 && self.0.is_multiple_of(1 << 10) && !is_decimal;
        if has_unit {
            return Some(toml::Value::String(self.to_string()));
        }
        self.0.to_toml()
    }
}

/// A host name or IP address, with a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort(String);

impl HostPort {
    #[must_use]
    pub fn port(&self) -> u16 {
        self.0.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default()
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    #[must_use]
    pub fn host(&self) -> &str {
        self.0.rsplit_once(':').map_or(&self.0, |(host, _)| host)
    }
}

impl Setting for HostPort {
    const EXPECTED: &'static str = "an address such as `node1.example:7400`";

    fn from_text(text: &str) -> Option<Self> {
        let text = text.trim();
        let (host, port) = text.rsplit_once(':')?;
        let port: u16 = port.parse().ok()?;
        let is_bracketed = host.starts_with('[') && host.ends_with(']');
        let is_legal =
            |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
        let is_host = !host.is_empty() && host.chars().all(is_legal);
        let is_address = is_bracketed && text.parse::<SocketAddr>().is_ok();
        (port != 0 && (is_host || is_address)).then(|| Self(text.to_owned()))
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::String(self.0.clone()))
    }
}

/// A web origin, spelled as browsers send it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin(String);

impl Origin {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Setting for Origin {
    const EXPECTED: &'static str =
        "an origin such as `https://app.example`, without a path or wildcard";

    fn from_text(text: &str) -> Option<Self> {
        let text = text.trim().trim_end_matches('/').to_ascii_lowercase();
        let (scheme, host) = text.split_once("://").filter(|(scheme, _)| !scheme.is_empty())?;
        let default_port =
            [("http", ":80"), ("https", ":443")].into_iter().find(|it| it.0 == scheme);
        let host = default_port.and_then(|(_, port)| host.strip_suffix(port)).unwrap_or(host);
        let is_host = |text: &str| HostPort::from_text(text).is_some();
        (is_host(host) || is_host(&format!("{host}:1"))).then(|| Self(format!("{scheme}://{host}")))
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::String(self.0.clone()))
    }
}

/// Implements `Setting` for enums whose variants have no data.
macro_rules! choices {
    ($($kind:ty, $expected:literal: $($name:literal => $variant:ident),+;)+) => {$(
        impl Setting for $kind {
            const EXPECTED: &'static str = $expected;

            fn from_text(text: &str) -> Option<Self> {
                match text.trim().to_ascii_lowercase().as_str() {
                    $($name => Some(Self::$variant),)+
                    _ => None,
                }
            }

            fn to_toml(&self) -> Option<toml::Value> {
                let name = match self {
                    $(Self::$variant => $name,)+
                };
                Some(toml::Value::String(name.to_owned()))
            }
        }
    )+};
}

choices! {
    LogFormat, "`text` or `json`": "text" => Text, "json" => Json;
    CrossTag, "`atomic`, `reject` or `split`": "atomic" => Atomic, "reject" => Reject, "split" => Split;
    Pipeline, "`ordered` or `parallel`": "ordered" => Ordered, "parallel" => Parallel;
}

impl Setting for bool {
    const SHAPE: Shape = Shape::Switch;
    const EXPECTED: &'static str = "`true` or `false`";

    fn from_text(text: &str) -> Option<Self> {
        value::boolean(text).ok()
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::Boolean(*self))
    }
}

impl Setting for usize {
    const EXPECTED: &'static str = "a non-negative integer";

    fn from_text(text: &str) -> Option<Self> {
        value::whole(text).ok()
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::Integer(i64::try_from(*self).unwrap_or(i64::MAX)))
    }
}

impl Setting for u16 {
    const EXPECTED: &'static str = "an integer from 0 to 65535";

    fn from_text(text: &str) -> Option<Self> {
        value::whole(text).ok()
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::Integer(i64::from(*self)))
    }
}

impl Setting for Weight {
    const EXPECTED: &'static str = "a positive integer";

    fn from_text(text: &str) -> Option<Self> {
        Self::new(value::whole(text).ok()?).ok()
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::Integer(i64::from(self.get())))
    }
}

impl Setting for Duration {
    const EXPECTED: &'static str = "a duration such as `500ms`, `5s` or `10m`";

    fn from_text(text: &str) -> Option<Self> {
        let millis = value::duration(text).ok()?.as_millis();
        Some(Self::from_millis(millis.try_into().ok()?))
    }

    fn to_toml(&self) -> Option<toml::Value> {
        let text = match self.subsec_millis() {
            0 => format!("{}s", self.as_secs()),
            _ => format!("{}ms", self.as_millis()),
        };
        Some(toml::Value::String(text))
    }
}

macro_rules! parsed_labels {
    ($($kind:ty, $expected:literal, $parse:expr, $text:expr;)+) => {$(
        impl Setting for $kind {
            const EXPECTED: &'static str = $expected;

            fn from_text(text: &str) -> Option<Self> {
                $parse(text)
            }

            fn to_toml(&self) -> Option<toml::Value> {
                Some(toml::Value::String($text(self)))
            }
        }
    )+};
}

parsed_labels! {
    NodeName, "a name of 1 to 64 characters from A-Z, a-z, 0-9, `.`, `_`, `-`",
        |text| Self::parse(text).ok(), ToString::to_string;
    Zone, "a name of 1 to 64 characters from A-Z, a-z, 0-9, `.`, `_`, `-`",
        |text| Self::parse(text).ok(), ToString::to_string;
    SocketAddr, "an IP address and a port, such as `127.0.0.1:7400`",
        |text: &str| text.trim().parse().ok(), ToString::to_string;
    PathBuf, "a path",
        |text: &str| (!text.is_empty()).then(|| Self::from(text)),
        |path: &Self| path.display().to_string();
    String, "text",
        |text: &str| (!text.is_empty()).then(|| text.to_owned()), Clone::clone;
}

impl<T: Setting> Setting for Option<T> {
    const SHAPE: Shape = T::SHAPE;
    const EXPECTED: &'static str = T::EXPECTED;

    fn from_text(text: &str) -> Option<Self> {
        T::from_text(text).map(Some)
    }

    fn from_toml(value: &toml::Value) -> Option<Self> {
        T::from_toml(value).map(Some)
    }

    fn to_toml(&self) -> Option<toml::Value> {
        self.as_ref().and_then(T::to_toml)
    }
}

impl<T: Setting> Setting for Vec<T> {
    const SHAPE: Shape = Shape::Many;
    const EXPECTED: &'static str = T::EXPECTED;

    fn from_text(text: &str) -> Option<Self> {
        value::list(text).map(T::from_text).collect()
    }

    fn from_toml(value: &toml::Value) -> Option<Self> {
        match value.as_array() {
            Some(items) => items.iter().map(T::from_toml).collect(),
            None => Self::from_text(value.as_str()?),
        }
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::Array(self.iter().filter_map(T::to_toml).collect()))
    }
}
