//! Saves a pipe in a temporary file, if only its end shows whether its first records may be written.
//!
//! That holds for gzip, whose checksum comes last, and for the exports of etcd and Consul, in which any key
//! can have a lease. Other pipes can be of any length, so they are imported as they arrive.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek};

const HEAD_BYTES: u64 = 8 << 10;
const GZIP: &[u8] = b"\x1f\x8b";
const EXPORT_FIELDS: [&str; 6] =
    ["header", "kvs", "create_revision", "mod_revision", "flags", "LockIndex"];

pub enum Input {
    /// A file that can be read twice.
    File(File),
    Stream(Box<dyn Read + Send>),
}

impl Input {
    pub fn of(mut file: File) -> io::Result<Self> {
        if file.metadata()?.is_file() {
            return Ok(Self::File(file));
        }

        let mut head = Vec::new();
        file.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        let must_check = head.starts_with(GZIP) || is_export(&head);

        // Do not read again after EOF, because a terminal would wait for a second EOF.
        let rest_max = if (head.len() as u64) < HEAD_BYTES { 0 } else { u64::MAX };
        let mut stream = Cursor::new(head).chain(file.take(rest_max));
        if !must_check {
            return Ok(Self::Stream(Box::new(stream)));
        }

        let saved = tempfile::tempfile().and_then(|mut saved| {
            io::copy(&mut stream, &mut saved)?;
            saved.rewind().map(|()| saved)
        });
        saved.map(Self::File).map_err(|error| {
            io::Error::other(format!("saving it in TMPDIR, to check it first, failed: {error}"))
        })
    }
}

fn is_export(head: &[u8]) -> bool {
    let head = String::from_utf8_lossy(head);
    EXPORT_FIELDS.iter().any(|name| head.contains(&format!("\"{name}\":")))
}
