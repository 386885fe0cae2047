//! The system calls that only Linux has, with fallbacks for other Unix systems.
//!
//! `linux` and `portable` define the same items. A fallback may be slower, but keeps every guarantee. The tests run
//! both on Linux, and the `portable` feature makes a Linux build use the fallbacks.
//!
//! Syncs need no fallback: on Apple's systems, `File::sync_data` and `File::sync_all` issue `F_FULLFSYNC`, which
//! flushes the drive's cache. Always sync through these methods, never through a raw `fsync`.

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
#[cfg(any(test, not(target_os = "linux"), feature = "portable"))]
#[cfg_attr(test, allow(unreachable_pub))]
mod portable;

#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub use linux::*;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
pub use portable::*;

#[cfg(test)]
mod tests {
    /// The behaviour that both implementations promise.
    macro_rules! contract {
        ($name:ident, $platform:path) => {
            mod $name {
                use platform::*;
                use rustix::event::{PollFd, PollFlags, poll};
                use rustix::io::{Errno, FdFlags};
                use std::io::{self, Read, Write};
                use std::net::{TcpListener, TcpStream};
                use std::os::fd::AsFd;
                use std::os::unix::fs::FileExt;
                use std::time::Duration;
                use $platform as platform;

                #[test]
                fn the_clock_advances_during_a_sleep() {
                    let before = uptime_nanos();
                    std::thread::sleep(Duration::from_millis(1));
                    assert!(uptime_nanos() >= before + 1_000_000);
                }

                #[test]
                fn another_thread_can_read_a_threads_cpu_clock() {
                    let Some(clock) = thread_cpu_clock() else { return };
                    let before = cpu_nanos(clock);
                    let seen = std::thread::spawn(move || cpu_nanos(clock)).join().expect("does not panic");
                    assert!(before.is_some() && seen >= before);
                }

                #[test]
                fn allocating_extends_a_file_with_zeros_and_never_shortens_it() -> io::Result<()> {
                    let file = tempfile::tempfile()?;
                    file.write_all_at(b"abc", 0)?;
                    allocate(&file, 6)?;
                    allocate(&file, 2)?;
                    let mut bytes = Vec::new();
                    (&file).read_to_end(&mut bytes)?;
                    assert_eq!(bytes, b"abc\0\0\0");
                    Ok(())
                }

                #[test]
                fn hints_change_no_data() -> io::Result<()> {
                    let mut file = tempfile::NamedTempFile::new()?;
                    let bytes = vec![7; 10_000];
                    file.write_all(&bytes)?;
                    will_read(file.as_file());
                    start_writeback(file.as_file(), 0, u64::MAX);
                    start_writeback(file.as_file(), 0, 4096);
                    drop(open_direct(file.path()));
                    drop(overwrite_in_place(file.path()));
                    prefer_huge_pages(&bytes);
                    trim_heap();
                    assert_eq!(std::fs::read(file.path())?, bytes);
                    assert!(open_direct(&file.path().with_extension("missing")).is_none());
                    Ok(())
                }

                #[test]
                fn a_spare_descriptor_is_not_inherited() -> io::Result<()> {
                    assert!(rustix::io::fcntl_getfd(spare_descriptor()?)?.contains(FdFlags::CLOEXEC));
                    Ok(())
                }

                #[test]
                fn lowering_a_threads_priority_leaves_other_threads_alone() -> io::Result<()> {
                    let before = rustix::process::getpriority_process(None)?;
                    std::thread::spawn(move || set_thread_niceness(before + 1)).join().expect("no panic");
                    assert_eq!(rustix::process::getpriority_process(None)?, before);
                    Ok(())
                }

                #[test]
                fn a_socket_with_a_timeout_carries_data() -> io::Result<()> {
                    let listener = TcpListener::bind("127.0.0.1:0")?;
                    let near = TcpStream::connect(listener.local_addr()?)?;
                    set_unacknowledged_timeout(near.as_fd(), Duration::from_secs(30))?;
                    rustix::net::send(&near, b"a", SEND_FLAGS)?;
                    let mut byte = [0];
                    listener.accept()?.0.read_exact(&mut byte)?;
                    assert_eq!(&byte, b"a");
                    Ok(())
                }

                #[test]
                fn a_poll_timer_that_has_a_descriptor_makes_it_readable() -> io::Result<()> {
                    let mut timer = PollTimer::new()?;
                    timer.prepare(Duration::from_micros(250));
                    if let Some(descriptor) = timer.descriptor() {
                        assert_eq!(poll(&mut [PollFd::new(&descriptor, PollFlags::IN)], None)?, 1);
                    }
                    Ok(())
                }

                #[test]
                fn a_device_error_means_data_loss() {
                    assert!(DATA_LOSS.contains(&Errno::IO) && !DATA_LOSS.contains(&Errno::NOSPC));
                }
            }
        };
    }

    contract!(selected, crate::platform);
    contract!(fallback, crate::platform::portable);
}
