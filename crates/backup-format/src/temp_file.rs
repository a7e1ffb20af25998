//! Temporary files for records that do not fit in memory.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Creates a private file without a name, which disappears with the process.
pub(crate) fn create(directory: &Path) -> io::Result<File> {
    let file = tempfile::tempfile_in(directory)?;
    // The mode of an unnamed file follows the umask. The file system may not have modes.
    let _ = file.set_permissions(Permissions::from_mode(0o600));
    Ok(file)
}
