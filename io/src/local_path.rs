//! Distinguishes a URL from a path. The operating system would take `s3://bucket` for the directory `s3:/bucket`.

use std::io;
use std::path::Path;

/// Checks that the path of a backup or an export is not a URL.
///
/// # Errors
/// [`InvalidInput`](io::ErrorKind::InvalidInput), with advice, if the path begins with a scheme and `://`.
pub fn check_local_path(path: &Path) -> io::Result<()> {
    let text = path.to_string_lossy();
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    if let Some((scheme, _)) = text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
        // The rest of the URL may hold credentials.
        let message = format!(
            "{scheme}://... is a URL, not a directory; use a local or mounted directory. Only cluster backups, their \
             checks and their online restores take a URL, of the form s3://bucket/prefix"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    Ok(())
}
