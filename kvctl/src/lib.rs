//! The command-line client. It parses arguments, calls the library crates and prints the results.
//!
//! Data goes to stdout and everything else to stderr. The exit code identifies the kind of failure.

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
mod output;
mod overview;
mod past_time;
mod progress;
#[cfg(test)]
mod reference;
mod survey;
mod terminal;

use std::process::ExitCode;

use crate::cli::{Cli, ParseError};
#[doc(hidden)]
pub use crate::commands::import::count_keys;
use crate::exit::{Exit, Failure};

/// Parses the process arguments and runs the command.
pub fn main() -> ExitCode {
    let cli = match cli::parse(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(ParseError::Guess(failure)) => return failure.report(),
        Err(ParseError::Clap(error)) if error.use_stderr() => {
            let Some(help) = cli::help_on_missing_command(&error) else {
                return Failure::usage(input::one_line(&error)).report();
            };
            output::note(help.trim_end());
            return ExitCode::from(Exit::Usage as u8);
        }
        Err(ParseError::Clap(error)) => error.exit(),
    };
    match cli.resolve().and_then(Cli::run) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            terminal::close();
            failure.report()
        }
    }
}
