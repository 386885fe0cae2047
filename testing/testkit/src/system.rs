//! Files and TCP relays.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Creates a directory that is deleted on drop.
pub fn temp_dir() -> TempDir {
    TempDir::new().unwrap()
}

/// Waits until the store of a stopped host is closed. A hung job closes the store only after the job is released, and
/// RocksDB aborts a process that exits during the close. Gives up after some seconds, because the job may hang for
/// good.
pub fn await_closed_store(data_dir: &Path) {
    let Ok(lock) = fs::File::open(data_dir.join("LOCK")) else { return };
    let began = Instant::now();
    while lock.try_lock_shared().is_err() && began.elapsed() < Duration::from_secs(5) {
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// The number of entries in a directory.
pub fn count_files(dir: impl AsRef<Path>) -> usize {
    fs::read_dir(dir).unwrap().count()
}

/// Whether there is a file anywhere below a directory.
pub fn has_files(dir: &Path) -> bool {
    fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| entry.path().is_file() || has_files(&entry.path()))
}

/// Copies the contents of a directory.
pub fn copy_dir(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            fs::create_dir(&target).unwrap();
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Corrupts the middle of a file.
pub fn flip_a_bit(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap();
}

/// Listens on a free port, and calls `serve` on a new thread with each accepted connection and a new connection to
/// `target`. The tunnel stops listening at the first connection that `target` refuses.
pub fn tunnel(
    target: SocketAddr,
    serve: impl Fn(TcpStream, TcpStream) -> io::Result<()> + Clone + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let (Ok(far), serve) = (TcpStream::connect(target), serve.clone()) else { return };
            std::thread::spawn(move || serve(near, far));
        }
    });
    address
}

/// A [`tunnel`] that calls `pump` with the source and the destination of each direction of a connection.
pub fn relay(target: SocketAddr, pump: impl Fn(TcpStream, TcpStream) + Clone + Send + 'static) -> SocketAddr {
    tunnel(target, move |near, far| {
        let (back, from, to) = (pump.clone(), far.try_clone()?, near.try_clone()?);
        std::thread::spawn(move || back(from, to));
        pump(near, far);
        Ok(())
    })
}
