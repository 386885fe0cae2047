//! Tells a URL from a path. The operating system would take `s3://bucket` for the directory `s3:/bucket`.

use std::io;
use std::path::Path;

/// Checks that the path of a backup or an export is not a URL.
///
/// # Errors
/// [`InvalidInput`](io::ErrorKind::InvalidInput), with advice, if it begins with a scheme and `://`.
pub fn check_local_path(path: &Path) -> io::Result<()> {
    let text = path.to_string_lossy();
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    if text.split_once("://").is_some_and(|(scheme, _)| is_scheme(scheme)) {
        let advice = "use a local or mounted directory, and copy it to or from remote storage with another tool";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{text} is a URL, not a directory; {advice}")));
    }
    Ok(())
}
