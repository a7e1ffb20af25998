//! Keeps output with secrets or values from other users.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

use crate::exit::{Exit, Failure};

/// If stdout is a regular file, takes all access to it from the group and from others. Call this before any output.
pub fn protect_stdout() -> Result<(), Failure> {
    let protected =
        io::stdout().as_fd().try_clone_to_owned().and_then(|fd| protect(&File::from(fd)));

    protected.map_err(|error| {
        Failure::new(Exit::CheckFailed, format!("cannot make the output file private: {error}"))
            .with_hint("redirect to a file of your own, or pipe the output through `cat`")
    })
}

fn protect(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode();
    if !metadata.is_file() || mode & 0o077 == 0 {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(mode & 0o700))
}
