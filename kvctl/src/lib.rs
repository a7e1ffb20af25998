//! The operator's program as a library: `main.rs` runs it, and the program `bench` shares its load generator
//! and its charts.
//!
//! Data goes to stdout, everything else to stderr; the exit code says what kind of end it was.

mod backups;
mod bulk;
mod cli;
mod commands;
mod credentials;
mod dev;
mod exit;
mod globals;
mod input;
mod interrupts;
mod libraries;
mod listing;
mod mirror;
mod output;
mod probe;
mod progress;
#[cfg(test)]
mod reference;
mod simulate;
mod survey;
mod terminal;

use std::process::ExitCode;

use clap::Parser;

use crate::cli::Cli;
use crate::exit::{Exit, Failure};
pub use crate::simulate::{chart, html, study};

/// Runs the command that this process was started with.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            let Some(help) = cli::help_on_missing_command(&error) else {
                return Failure::usage(input::one_line(&error)).report();
            };
            output::note(help.trim_end());
            return ExitCode::from(Exit::Usage as u8);
        }
        Err(error) => error.exit(),
    };
    match cli.settle().and_then(Cli::run) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            terminal::close();
            failure.report()
        }
    }
}
