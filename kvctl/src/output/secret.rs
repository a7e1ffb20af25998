//! Keeps a printed secret from other users.

use std::io;
use std::os::fd::AsFd;

use rustix::fs::{FileType, Mode, fchmod, fstat};

use crate::exit::Failure;

/// The permissions of a file's group and of all other users.
const SHARED: Mode = Mode::RWXG.union(Mode::RWXO);

/// If stdout is a file, makes it private to its owner. A shell creates that file under its own umask. Call
/// this before the secret is created, so that a failure leaves no unused secret behind.
pub fn make_stdout_private() -> Result<(), Failure> {
    make_private(io::stdout()).map_err(|error| {
        let message = format!(
            "the output is a file that others can access, and it cannot be made private: {error}"
        );
        Failure::usage(message).with_hint("redirect the output to a new file of your own")
    })
}

fn make_private(file: impl AsFd) -> io::Result<()> {
    let status = fstat(&file)?;
    let mode = Mode::from_raw_mode(status.st_mode);
    if FileType::from_raw_mode(status.st_mode) != FileType::RegularFile || !mode.intersects(SHARED)
    {
        return Ok(());
    }

    fchmod(&file, mode.difference(SHARED))?;
    match Mode::from_raw_mode(fstat(&file)?.st_mode).intersects(SHARED) {
        true => Err(io::Error::other("its file system ignores permissions")),
        false => Ok(()),
    }
}
