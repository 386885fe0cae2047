//! The file format of the backup manifest and of the list of unrestored groups: a line with the kind of file, its
//! version and a checksum, then one line of JSON. See `docs/internals/backup-format.md`.

use longboat_raft::crc::crc32c;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum size of a file: about two million groups in a manifest.
pub const FILE_BYTES_MAX: u64 = 256 << 20;
/// The maximum length of the reason for a skipped group, and of a quoted parser message.
const TEXT_CHARS_MAX: usize = 1024;

/// Encodes `body` as JSON after the header line. Fails if the file would be too large.
pub fn encode(magic: &str, version: u32, body: &impl Serialize) -> Result<Vec<u8>, String> {
    let body = serde_json::to_string(body).expect("plain data with string keys") + "\n";
    let bytes = format!("{magic} {version} {:08x}\n{body}", crc32c(0, body.as_bytes())).into_bytes();
    check_size(bytes.len() as u64)?;
    Ok(bytes)
}

/// Returns the version, from 1 to `newest`, and the body.
pub fn decode<T: DeserializeOwned>(magic: &str, newest: u32, bytes: &[u8]) -> Result<(u32, T), String> {
    check_size(bytes.len() as u64)?;
    let foreign = || format!("not a {magic} file");
    let end = bytes.iter().take(64).position(|byte| *byte == b'\n').ok_or_else(foreign)?;
    let (line, body) = (str::from_utf8(&bytes[..end]).map_err(|_| foreign())?, &bytes[end + 1..]);
    let mut words = line.splitn(3, ' ');
    let (true, Some(Ok(version))) = (words.next() == Some(magic), words.next().map(str::parse::<u32>)) else {
        return Err(foreign());
    };
    if !(1..=newest).contains(&version) {
        return Err(format!(
            "unsupported version {version} (this build reads up to {newest}); use a compatible release"
        ));
    }
    if words.next() != Some(format!("{:08x}", crc32c(0, body)).as_str()) {
        return Err("checksum mismatch; the file is corrupt or truncated".to_owned());
    }
    Ok((version, serde_json::from_slice(body).map_err(|error| printable(&error.to_string()))?))
}

pub(crate) fn check_size(bytes: u64) -> Result<(), String> {
    if bytes > FILE_BYTES_MAX {
        return Err(format!("its size of {bytes} bytes exceeds the limit of {FILE_BYTES_MAX}"));
    }
    Ok(())
}

/// Shortens text from a file, and replaces its control characters.
pub fn printable(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
