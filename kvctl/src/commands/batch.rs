//! `kvctl batch`: executes the operations in a file.

use std::path::PathBuf;

use kvapi::batch::{BATCH_BYTES_MAX, BATCH_OPS_MAX, BatchOp, BatchRequest, OpKind, OpResult};
use kvapi::{Outcome, ProblemCode};

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::text_of;
use crate::output::{self, Format};

/// Arguments of `batch`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// File with one JSON operation per line, such as {"op":"put","key":"k","value":"v"}, or - for
    /// standard input.
    file: PathBuf,
    /// Apply all operations or none. All keys must have the same {tag}.
    #[arg(long)]
    atomic: bool,
}

/// Runs the command.
pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let ops = operations(&text_of(&args.file)?)?;
    let client = globals.client();
    let reads: Vec<bool> = ops.iter().map(|op| op.op == OpKind::Get).collect();
    let (mut results, mut failure) = (Vec::with_capacity(ops.len()), None);
    let batches = if args.atomic { vec![ops] } else { batches(ops) };
    for ops in batches {
        match client.batch(&BatchRequest { ops, atomic: args.atomic }).await {
            Ok(answer) => {
                let begin = results.len();
                results.extend(answer.results);
                if may_be_overtaken(&results[begin..], &reads[begin..]) {
                    break;
                }
            }
            Err(error) => {
                failure = Some(after(results.len(), error.into()));
                break;
            }
        }
    }
    match globals.output {
        Format::Table => output::text(&results.iter().map(line).collect::<String>())?,
        Format::Json => output::json(&serde_json::json!({ "results": &results }))?,
    }
    match failure {
        Some(failure) => Err(failure),
        None => verdict(&results, &reads),
    }
}

/// Cuts operations into as many batches as they need.
fn batches(ops: Vec<BatchOp>) -> Vec<Vec<BatchOp>> {
    /// Well below what a node takes: keys and values are escaped on their way.
    const BYTES_MAX: usize = BATCH_BYTES_MAX / 4;
    let text = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    let size = |op: &BatchOp| {
        128 + text(&op.key) + text(&op.key_b64) + text(&op.value) + text(&op.value_b64)
    };
    let mut batches: Vec<Vec<BatchOp>> = vec![Vec::new()];
    let mut bytes = 0;
    for op in ops {
        bytes += size(&op);
        let last = batches.last_mut().expect("there is always one");
        if !last.is_empty() && (last.len() == BATCH_OPS_MAX || bytes > BYTES_MAX) {
            bytes = size(&op);
            batches.push(vec![op]);
        } else {
            last.push(op);
        }
    }
    batches
}

/// Whether a write may still take effect, or was left out behind such a one: what follows must not overtake it.
fn may_be_overtaken(results: &[OpResult], reads: &[bool]) -> bool {
    let is_open = |result: &OpResult| result.problem.as_ref().is_some_and(|it| it.status >= 500);
    results.iter().zip(reads).any(|(result, is_read)| !is_read && is_open(result))
}

/// Whether all operations took effect. That a key is absent is an answer for those that read.
fn verdict(results: &[OpResult], reads: &[bool]) -> Result<(), Failure> {
    let has_failed = |(result, is_read): &(&OpResult, &bool)| {
        let code = result.problem.as_ref().map(|problem| problem.code);
        code.is_some_and(|code| !(**is_read && code == ProblemCode::NotFound))
    };
    let failures = results.iter().zip(reads).filter(has_failed).map(|(result, _)| result);
    let (unknown, failed): (Vec<_>, Vec<_>) =
        failures.partition(|result| result.outcome == Outcome::Unknown);
    let of = reads.len();
    let rest = match of.saturating_sub(results.len()) {
        0 => String::new(),
        rest => format!("; the last {rest} were not sent"),
    };
    match (unknown.len(), failed.len()) {
        (0, 0) => Ok(()),
        (0, failed) => {
            let message = format!("{failed} of {of} operations failed{rest}");
            Err(Failure::new(Exit::CheckFailed, message))
        }
        (unknown, _) => {
            let message = format!("the outcome of {unknown} of {of} operations is unknown{rest}");
            Err(Failure::new(Exit::Unknown, message)
                .with_hint("read the affected keys before you retry"))
        }
    }
}

/// Reads one operation from each line; empty lines are left out.
fn operations(text: &str) -> Result<Vec<BatchOp>, Failure> {
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
    let parse = |(number, line)| {
        serde_json::from_str(line)
            .map_err(|error| Failure::usage(format!("invalid operation on line {number}: {error}")))
    };
    lines.map(parse).collect()
}

/// The status, then the value that was read, or why the operation failed.
fn line(result: &OpResult) -> String {
    let said = match (&result.problem, &result.value, &result.value_b64) {
        (Some(problem), _, _) => &problem.detail,
        (None, Some(value), _) | (None, None, Some(value)) => value,
        (None, None, None) => return format!("{}\n", result.status),
    };
    format!("{} {}\n", result.status, said.replace('\n', "\\n"))
}

/// Says what was executed before a failure.
fn after(done: usize, failure: Failure) -> Failure {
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

    #[test]
    fn each_line_is_an_operation_and_a_wrong_one_is_named() {
        let text = "{\"op\":\"get\",\"key\":\"a\"}\n\n{\"op\":\"incr\",\"key\":\"b\",\"by\":2}\n";
        assert_eq!(operations(text).unwrap().len(), 2);
        let failure = operations("{\"op\":\"get\",\"key\":\"a\"}\n{\"op\":\"fly\"}").unwrap_err();
        assert!(failure.message.starts_with("invalid operation on line 2"), "{}", failure.message);
    }

    #[test]
    fn an_absent_key_is_an_answer_to_a_read_and_a_failure_of_a_write() {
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
