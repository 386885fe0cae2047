//! Tells a backup's directory from the URL of a bucket.
//!
//! Invariant: no error repeats a URL that it refuses, because that may hold credentials.

use longboat_io::check_local_path;
use std::io;
use std::path::Path;

const SCHEME: &str = "s3://";
const BUCKET_BYTES_MAX: usize = 255;
/// S3 allows 1,024 bytes in a key, which also holds the name of an export and of its file.
const PREFIX_BYTES_MAX: usize = 900;

/// The kind of storage that holds a cluster backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BackupLocation {
    /// A local or mounted directory.
    Directory,
    /// A prefix in S3 or a compatible store, written as `s3://bucket/prefix`. It needs the feature `s3`.
    ///
    /// The process that reads or writes the backup takes its credentials, region and endpoint from its own environment:
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_REGION` and `AWS_ENDPOINT_URL`. The manual's page
    /// "Backup options" lists the other variables.
    Bucket,
}

impl BackupLocation {
    /// Returns what `path` names. Touches neither the disk nor the network.
    ///
    /// # Errors
    /// [`InvalidInput`](io::ErrorKind::InvalidInput) if `path` is a URL, but not a valid bucket URL.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(if split_url(path)?.is_some() { Self::Bucket } else { Self::Directory })
    }
}

/// The bucket and the prefix in a URL, or `None` for a directory. The prefix has no slash at either end.
pub(super) fn split_url(path: &Path) -> io::Result<Option<(&str, &str)>> {
    let Some(rest) = path.to_str().and_then(|text| text.strip_prefix(SCHEME)) else {
        return check_local_path(path).map(|()| None);
    };
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (bucket, prefix) = rest.split_once('/').map_or((rest, None), |(bucket, prefix)| (bucket, Some(prefix)));
    let is_name = |name: &str, signs: &str| {
        !["", ".", ".."].contains(&name) && name.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
    };
    let is_prefix = |it: &str| it.len() <= PREFIX_BYTES_MAX && it.split('/').all(|name| is_name(name, "-_.:=+"));
    let problem = if rest.contains(['@', '?']) {
        "it takes neither credentials nor options, which come from the environment".to_owned()
    } else if !is_name(bucket, "-_.") || bucket.len() > BUCKET_BYTES_MAX {
        format!("the bucket must have 1 to {BUCKET_BYTES_MAX} ASCII letters, digits, '-', '_' and '.'")
    } else if !prefix.is_none_or(is_prefix) {
        format!(
            "the prefix must have at most {PREFIX_BYTES_MAX} bytes, in names of ASCII letters, digits and \"-_.:=+\" \
             between single slashes"
        )
    } else {
        return Ok(Some((bucket, prefix.unwrap_or_default())));
    };
    Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        format!("invalid URL of the form {SCHEME}bucket/prefix: {problem}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_split_into_its_bucket_and_prefix() {
        for (path, expected) in [
            ("s3://b/daily/2027-01-04T10:00:00+01:00/", Some(("b", "daily/2027-01-04T10:00:00+01:00"))),
            ("s3://b", Some(("b", ""))),
            ("s3://b/", Some(("b", ""))),
            ("/backups/s3://b", None),
            ("s3:/b", None),
        ] {
            assert_eq!(split_url(Path::new(path)).expect(path), expected);
        }
    }

    #[test]
    fn an_invalid_url_is_refused_without_being_repeated() {
        let long = format!("s3://b/hidden{}", "x".repeat(PREFIX_BYTES_MAX));
        let urls =
            ["s3://id:hidden@b/p", "s3://id:hid/den@b", "s3://b/p?key=hidden", "s3://id:hidden/p", "s3:///hidden"];
        let more =
            ["s3://b//", "s3://b/hidden//p", "s3://b/../hidden", "s3://b/hidden p", "https://id:hidden@b", &long];
        for url in urls.into_iter().chain(more) {
            let error = split_url(Path::new(url)).expect_err(url);
            assert!(error.kind() == io::ErrorKind::InvalidInput && !error.to_string().contains("hid"), "{error}");
        }
    }
}
