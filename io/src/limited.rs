//! Reads a small file with a size limit, in case the path names something unexpected.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Reads a whole file.
///
/// # Errors
/// Fails if the file cannot be read, or is larger than `bytes_max`.
pub fn read_limited(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Reads a file of UTF-8 text that has at most 1 MiB.
///
/// # Errors
/// Fails if the file cannot be read, is larger, or is not UTF-8.
pub fn read_short_text(path: &Path) -> io::Result<String> {
    io::read_to_string(&read_limited(path, 1 << 20)?[..])
}
