//! `kvctl completion`: prints a shell completion script.

use clap_complete::Shell;

use crate::exit::Failure;
use crate::output;

/// Arguments of `completion`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Shell to generate the script for.
    shell: Shell,
}

pub fn run(args: &Args, mut command: clap::Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "kvctl", &mut script);
    output::raw(&script)
}
