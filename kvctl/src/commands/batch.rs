//! `kvctl batch`: executes the operations in a file.

mod file;

use std::path::PathBuf;

use kvapi::batch::{BatchRequest, OpKind, OpResult};
use kvapi::{Outcome, ProblemCode};

pub(super) use self::file::Operations;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

/// Arguments of `batch`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// File with JSON operations such as {"op":"put","key":"k","value":"v"}: one per line, in an
    /// array, or as the body of POST /v1/batch. Use - for standard input.
    file: PathBuf,
    /// Apply all operations in one step, or none. All keys must have the same {tag}; `kvctl txn`
    /// takes any keys. Without this flag, nothing is promised across keys: operations on different
    /// keys run in any order, some can fail while others are applied, and reads are not a snapshot.
    #[arg(long)]
    atomic: bool,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let mut operations = Operations::check(&args.file, args.atomic)?;
    let client = globals.client();
    let mut counts = Counts { total: operations.count, ..Counts::default() };
    let mut printer = Printer::new(globals.output);
    let sent = loop {
        let ops = match operations.next_batch() {
            Ok(ops) if !ops.is_empty() => ops,
            ended => break ended.map(drop),
        };
        let reads: Vec<bool> = ops.iter().map(|op| op.op == OpKind::Get).collect();
        let results = match client.batch(&BatchRequest { ops, atomic: operations.is_atomic }).await
        {
            Ok(response) => response.results,
            Err(error) => break Err(with_progress(counts.completed, error.into())),
        };
        printer.print(&results);
        counts.record(&results, &reads);
        if may_be_overtaken(&results, &reads) {
            break Ok(());
        }
    };
    let printed = printer.finish();
    sent.and(counts.verdict()).and(printed)
}

/// Prints results as they arrive. If that fails, the operations are still executed.
pub(super) struct Printer {
    format: Format,
    is_first: bool,
    printed: Result<(), Failure>,
}

impl Printer {
    pub fn new(format: Format) -> Self {
        let start = if format == Format::Json { "{\n  \"results\": [" } else { "" };
        Self { format, is_first: true, printed: output::text(start) }
    }

    pub fn print(&mut self, results: &[OpResult]) {
        let render = |result| match self.format {
            Format::Table => line(result),
            Format::Json => {
                let comma = if std::mem::take(&mut self.is_first) { "" } else { "," };
                let json =
                    serde_json::to_string_pretty(result).expect("it has only text and numbers");
                format!("{comma}\n{json}").replace('\n', "\n    ")
            }
        };
        let text: String = results.iter().map(render).collect();
        self.printed = self.printed.clone().and_then(|()| output::text(&text));
    }

    pub fn finish(self) -> Result<(), Failure> {
        self.printed?;
        output::text(if self.format == Format::Json { "\n  ]\n}\n" } else { "" })
    }
}

/// Returns whether a write failed with a 5xx status: it may still take effect, or was skipped after
/// a write that may. Later operations must not overtake it.
fn may_be_overtaken(results: &[OpResult], reads: &[bool]) -> bool {
    let is_in_doubt =
        |result: &OpResult| result.problem.as_ref().is_some_and(|it| it.status >= 500);
    results.iter().zip(reads).any(|(result, is_read)| !is_read && is_in_doubt(result))
}

/// Counts of operations by outcome.
#[derive(Debug, Default)]
struct Counts {
    total: usize,
    completed: usize,
    failed: usize,
    unknown: usize,
}

impl Counts {
    /// Counts a batch of results. Reading an absent key is not a failure.
    fn record(&mut self, results: &[OpResult], reads: &[bool]) {
        self.completed += results.len();
        for (result, is_read) in results.iter().zip(reads) {
            match result.problem.as_ref().map(|problem| problem.code) {
                None => {}
                Some(ProblemCode::NotFound) if *is_read => {}
                Some(_) if result.outcome == Outcome::Unknown => self.unknown += 1,
                Some(_) => self.failed += 1,
            }
        }
    }

    /// Fails unless all operations took effect.
    fn verdict(&self) -> Result<(), Failure> {
        let of = self.total;
        let rest = match of.saturating_sub(self.completed) {
            0 => String::new(),
            rest => format!("; the last {rest} were not sent"),
        };
        match (self.unknown, self.failed) {
            (0, 0) => Ok(()),
            (0, failed) => {
                let message = format!("{failed} of {of} operations failed{rest}");
                Err(Failure::new(Exit::CheckFailed, message))
            }
            (unknown, _) => {
                let message =
                    format!("the outcome of {unknown} of {of} operations is unknown{rest}");
                Err(Failure::new(Exit::Unknown, message)
                    .with_hint("read the affected keys before you retry"))
            }
        }
    }
}

/// Formats a result as its status, followed by the value read or the error.
fn line(result: &OpResult) -> String {
    let (mark, detail) = match (&result.problem, &result.value, &result.value_b64) {
        (Some(problem), _, _) => ("", &problem.detail),
        (None, Some(value), _) => ("", value),
        (None, None, Some(value)) => (" (base64)", value),
        (None, None, None) => return format!("{}\n", result.status),
    };
    format!("{}{mark} {}\n", result.status, detail.replace('\n', "\\n"))
}

/// Adds the number of executed operations to a failure.
fn with_progress(done: usize, failure: Failure) -> Failure {
    match done {
        0 => failure,
        done => {
            let message = format!("stopped after the first {done} operations: {}", failure.message);
            Failure { message, ..failure }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvapi::Problem;

    use super::*;

    fn verdict(results: &[OpResult], reads: &[bool]) -> Result<(), Failure> {
        let mut counts = Counts { total: reads.len(), ..Counts::default() };
        counts.record(results, reads);
        counts.verdict()
    }

    #[test]
    fn an_absent_key_fails_a_write_but_not_a_read() {
        let problem = Some(Problem::new(ProblemCode::NotFound, "absent"));
        let results = [OpResult { problem, ..OpResult::default() }];
        assert!(verdict(&results, &[true]).is_ok());
        assert!(verdict(&results, &[false]).is_err());
    }

    #[test]
    fn nothing_is_sent_after_a_write_that_may_still_take_effect() {
        let of = |code| OpResult { problem: Some(Problem::new(code, "")), ..OpResult::default() };
        let results = [of(ProblemCode::PreconditionFailed), of(ProblemCode::OutcomeUnknown)];
        assert!(may_be_overtaken(&results, &[false, false, false]));
        assert!(!may_be_overtaken(&results, &[false, true, false]));
        let failure = verdict(&results, &[false, false, false]).unwrap_err();
        assert!(failure.message.ends_with("the last 1 were not sent"), "{}", failure.message);
    }
}
