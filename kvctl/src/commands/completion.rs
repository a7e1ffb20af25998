//! `kvctl completion`: a script for the user's shell.

use clap_complete::Shell;

use crate::exit::Failure;
use crate::output;

/// Arguments of `completion`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Shell to generate the script for.
    shell: Shell,
}

/// Runs the command.
pub fn run(args: &Args, mut command: clap::Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "kvctl", &mut script);
    output::raw(&script)
}
