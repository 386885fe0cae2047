//! Addresses the admin socket of a directory whose path may not fit in a socket address (about 100 bytes).

use socket2::SockAddr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

/// The socket's name in the data directory.
pub(crate) const SOCKET_NAME: &str = "admin.sock";

/// Calls `operation` with an address that is valid until `operation` returns.
pub(crate) fn with_address(dir: &Path, operation: impl FnOnce(&SockAddr) -> io::Result<()>) -> io::Result<()> {
    if let Ok(address) = SockAddr::unix(dir.join(SOCKET_NAME)) {
        return operation(&address);
    }
    // The path through `/proc` is preferred, because it needs no writable temporary directory.
    let opened = File::open(dir)?;
    let alias = Path::new("/proc/self/fd").join(opened.as_raw_fd().to_string());
    if alias.is_dir() { operation(&SockAddr::unix(alias.join(SOCKET_NAME))?) } else { through_link(dir, operation) }
}

/// The fallback for systems without `/proc`: a symbolic link in a private temporary directory.
fn through_link(dir: &Path, operation: impl FnOnce(&SockAddr) -> io::Result<()>) -> io::Result<()> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let temporary = tempfile::Builder::new().permissions(private).tempdir()?;
    let alias = temporary.path().join("d");
    std::os::unix::fs::symlink(std::path::absolute(dir)?, &alias)?;
    operation(&SockAddr::unix(alias.join(SOCKET_NAME))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use socket2::{Domain, Socket, Type};

    #[test]
    fn the_fallback_binds_in_a_directory_with_a_long_path() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let dir = root.path().join("d".repeat(200));
        std::fs::create_dir(&dir)?;
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        through_link(&dir, |address| listener.bind(address))?;
        listener.listen(1)?;
        assert!(dir.join(SOCKET_NAME).exists());
        with_address(&dir, |address| Socket::new(Domain::UNIX, Type::STREAM, None)?.connect(address))
    }
}
