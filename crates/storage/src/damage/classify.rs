//! Decides what an error says about a file: that it is damaged, or nothing.
//!
//! The errno decides. RocksDB reports it only as text, and sometimes wraps it in a `Corruption`.

use std::io;
use std::sync::LazyLock;

use crate::held_paths::without_store_paths;

/// The errors for stored bytes that cannot be read.
///
/// A buffered read reports every failure of the device as `EIO`. A direct read gets the block layer's
/// own error: `ENODATA` for a bad sector, and `EILSEQ` for wrong protection information. File systems
/// report a wrong checksum as `EBADMSG`, and invalid metadata as `EUCLEAN`. The block layer's other
/// errors, such as `ENOLINK`, `ETIMEDOUT` and `EREMOTEIO`, are about the device or the way to it.
const MEDIA_ERRORS: [i32; 5] =
    [libc::EIO, libc::ENODATA, libc::EILSEQ, libc::EBADMSG, libc::EUCLEAN];

/// The C library's text for each errno.
static TEXTS: LazyLock<Vec<(i32, String)>> =
    LazyLock::new(|| (1..=libc::EHWPOISON).map(|errno| (errno, text_of(errno))).collect());

/// What an error says about the file that it occurred on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The bytes were read, and are wrong.
    Corrupt,
    /// The bytes cannot be read. This can pass, as with a loose cable.
    Media,
    Missing,
    /// An OS error that says nothing about the file, such as a lack of descriptors, memory or
    /// permissions. The file is unchecked.
    Inconclusive,
    /// A retry does not help, but the disk is not to blame, as when a directory has the file's name.
    Other,
}

impl Cause {
    pub fn of_io(error: &io::Error) -> Self {
        error.raw_os_error().map_or(Self::Other, Self::of_errno)
    }

    /// Classifies the text of an error from RocksDB or the OS, with or without its context.
    pub fn of_message(message: &str) -> Self {
        let message = without_store_paths(message);
        match last_errno(&message) {
            Some(errno) => Self::of_errno(errno),
            None if message.contains("Corruption: ") => Self::Corrupt,
            None => Self::Other,
        }
    }

    fn of_errno(errno: i32) -> Self {
        match errno {
            libc::ENOENT => Self::Missing,
            libc::EISDIR => Self::Other,
            errno if MEDIA_ERRORS.contains(&errno) => Self::Media,
            _ => Self::Inconclusive,
        }
    }

    pub fn is_damage(self) -> bool {
        match self {
            Self::Corrupt | Self::Media | Self::Missing => true,
            Self::Inconclusive | Self::Other => false,
        }
    }
}

/// Returns whether an error is caused by the stored bytes or the medium.
pub(crate) fn is_damage(message: &str) -> bool {
    Cause::of_message(message).is_damage()
}

/// Like [`is_damage`], for the result of a system call.
pub(crate) fn is_io_damage(error: &io::Error) -> bool {
    Cause::of_io(error).is_damage()
}

/// Returns whether a read has failed for a reason that says nothing about the data.
pub(crate) fn is_inconclusive(message: &str) -> bool {
    Cause::of_message(message) == Cause::Inconclusive
}

/// Returns `None` if a read has failed because the file is unusable.
pub(crate) fn unless_damaged<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if Cause::of_io(&error) == Cause::Inconclusive => Err(error),
        read => Ok(read.ok()),
    }
}

/// Returns the last errno in a message. It follows the path, which may contain any words.
fn last_errno(message: &str) -> Option<i32> {
    let mut parts = message.rsplit(": ");
    let last = parts.next()?;
    // Before a colon, this text is one of RocksDB's own codes.
    let mut earlier = parts.filter(|part| *part != "Invalid argument");
    leading_errno(last).or_else(|| earlier.find_map(leading_errno))
}

fn leading_errno(part: &str) -> Option<i32> {
    let is_whole = |rest: &str| rest.is_empty() || rest.starts_with([' ', '.', ',', ')']);
    let found = TEXTS.iter().find(|(_, text)| part.strip_prefix(&**text).is_some_and(is_whole));
    found.map(|(errno, _)| *errno)
}

fn text_of(errno: i32) -> String {
    let text = io::Error::from_raw_os_error(errno).to_string();
    text.trim_end_matches(&format!(" (os error {errno})")).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_medium_and_missing_files_are_damage() {
        use libc::{
            EACCES, EBADMSG, EILSEQ, EINVAL, EIO, EISDIR, EMFILE, ENFILE, ENODATA, ENOENT, ENOLINK,
            ENOMEM, ENOSPC, ESTALE, ETIMEDOUT, EUCLEAN,
        };

        let damage = [EIO, ENODATA, EILSEQ, EBADMSG, EUCLEAN, ENOENT];
        let others =
            [EMFILE, ENFILE, ENOMEM, EACCES, ENOSPC, ENOLINK, ETIMEDOUT, EINVAL, ESTALE, EISDIR];
        for errno in damage.into_iter().chain(others) {
            let error = io::Error::from_raw_os_error(errno);
            let cause = Cause::of_io(&error);
            assert_eq!(cause.is_damage(), damage.contains(&errno), "{error}");

            let text = text_of(errno);
            for message in [
                error.to_string(),
                format!("IO error: While pread offset 0 len 9: /db/000013.sst: {text}"),
                format!("IO error: While open: /a: Input/output error b/db/000013.sst: {text}"),
                format!("IO error: While open: /a: Permission denied b/db/000013.sst: {text}"),
                format!(
                    "Corruption: IO error: /db/000013.sst: {text}  The file X may be corrupted."
                ),
            ] {
                assert_eq!(Cause::of_message(&message), cause, "{message}");
            }
        }
    }

    #[test]
    fn a_message_without_an_errno_is_classified_by_its_code() {
        for (message, cause) in [
            ("reading: Corruption: block checksum mismatch in /db/000008.sst", Cause::Corrupt),
            ("Corruption: cannot open /db/000008.sst: Invalid argument: bad type", Cause::Corrupt),
            ("Operation timed out: /Corruption/No such file or directory/db", Cause::Other),
        ] {
            assert_eq!(Cause::of_message(message), cause, "{message}");
        }
    }
}
