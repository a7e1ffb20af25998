//! Forwards the log of raft-rs to `tracing`. Enable it with `log_level=info,raft=debug`.
//!
//! raft-rs logs every election and vote of every partition, which is too verbose for normal
//! operation. Only its errors are shown by default.

use std::fmt::{self, Write};

use slog::{Drain, KV, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};

const TARGET: &str = "raft";

/// Returns a `slog` logger that forwards all records to `tracing`.
pub(crate) fn logger() -> Logger {
    Logger::root(ToTracing, slog::o!())
}

struct ToTracing;

impl Drain for ToTracing {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, logger_values: &OwnedKVList) -> Result<(), Never> {
        match record.level() {
            Level::Critical | Level::Error => {
                tracing::warn!(target: TARGET, "{}", text(record, logger_values));
            }
            Level::Warning | Level::Info => {
                tracing::debug!(target: TARGET, "{}", text(record, logger_values));
            }
            Level::Debug | Level::Trace => {
                tracing::trace!(target: TARGET, "{}", text(record, logger_values));
            }
        }
        Ok(())
    }
}

/// Formats the message with the record's values and then the logger's values, the partition last.
fn text(record: &Record<'_>, logger_values: &OwnedKVList) -> String {
    let mut text = Text(record.msg().to_string());
    // Writing to a string does not fail.
    let _ = record.kv().serialize(record, &mut text);
    let _ = logger_values.serialize(record, &mut text);
    text.0
}

struct Text(String);

impl Serializer for Text {
    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, " {key}={value}")?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    /// Captures the lines that `ToTracing` would log.
    struct CapturingDrain(Arc<Mutex<Vec<String>>>);

    impl Drain for CapturingDrain {
        type Ok = ();
        type Err = Never;

        fn log(&self, record: &Record<'_>, logger_values: &OwnedKVList) -> Result<(), Never> {
            self.0.lock().unwrap().push(text(record, logger_values));
            Ok(())
        }
    }

    #[test]
    fn a_record_carries_the_values_of_its_group() {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let root = Logger::root(CapturingDrain(Arc::clone(&lines)), slog::o!());
        let of_group = root.new(slog::o!("partition" => "17"));
        let of_replica = of_group.new(slog::o!("raft_id" => 4));
        slog::info!(of_replica, "became leader at term {}", 3; "term" => 3);
        assert_eq!(
            *lines.lock().unwrap(),
            ["became leader at term 3 term=3 raft_id=4 partition=17"]
        );
    }
}
