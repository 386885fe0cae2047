//! The password that clients must send before any other command.

use crate::Result;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use subtle::ConstantTimeEq;

/// The size limit of the password's file.
const FILE_BYTES_MAX: u64 = 1024;

pub(crate) struct Password(String);

impl Password {
    /// Reads a file with one line. Its byte order mark and its line end are not part of the password.
    pub(crate) fn load(path: &Path) -> Result<Self> {
        let failed = |problem: &str| format!("cannot use the password in {}: {problem}", path.display());
        let mut text = String::new();
        let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
        if read.map_err(|error| failed(&error.to_string()))? as u64 > FILE_BYTES_MAX {
            return Err(failed(&format!("the file is larger than {FILE_BYTES_MAX} bytes")).into());
        }
        let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        if password.is_empty() || password.contains(char::is_control) {
            return Err(failed("the file must have one line of UTF-8, which is not empty").into());
        }
        Ok(Self(password.to_owned()))
    }

    /// The only user is `default`, as in a Redis without access control lists.
    pub(crate) fn admits(&self, user: &[u8], password: &[u8]) -> bool {
        bool::from(self.0.as_bytes().ct_eq(password)) && user == b"default"
    }
}
