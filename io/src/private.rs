//! Keeps stored data private to the user of the process, whatever the umask is.
//!
//! RocksDB creates its files with mode 0644, and its C API cannot change that mode. The modes of RocksDB's directories
//! therefore protect the files.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The permissions of a file's group and of all other users.
const SHARED_BITS: u32 = 0o077;

/// Creates a directory and its missing parents with mode 0700. Directories that exist keep their modes.
///
/// # Errors
/// As [`fs::create_dir_all`].
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Options that open a file for reading and writing, and would create it with mode 0600.
pub fn file_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}

/// Denies other users access to a directory or a file, if the path exists. Releases up to 0.1.4 left the modes to the
/// umask.
///
/// # Errors
/// Fails with the path and the remedy, for example if the path belongs to another user.
pub fn restrict(path: &Path) -> io::Result<()> {
    let restricted = fs::metadata(path).and_then(|metadata| match metadata.permissions().mode() {
        mode if mode & SHARED_BITS == 0 => Ok(()),
        mode => fs::set_permissions(path, Permissions::from_mode(mode & !SHARED_BITS)),
    });
    match restricted {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let remedy = "give it to the host's user, or run `chmod go=` on it";
            Err(io::Error::new(error.kind(), format!("cannot make {} private: {error}; {remedy}", path.display())))
        }
        _ => Ok(()),
    }
}
