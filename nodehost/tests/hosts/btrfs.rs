//! Hosts on a loop-mounted btrfs volume. Without the right to mount one, the tests say so and check nothing.
#![cfg(target_os = "linux")]

use crate::tls::{LOG, unique_id};
use longboat::*;
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags, statvfs};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use testkit::*;

struct Volume(TempDir);

/// Runs a shell command in `dir`, and returns whether it succeeded.
fn shell(dir: &Path, command: &str) -> bool {
    Command::new("sh").current_dir(dir).args(["-c", command]).output().is_ok_and(|output| output.status.success())
}

impl Volume {
    fn mount() -> Option<Self> {
        let dir = temp_dir();
        let command = "truncate -s 256M image && mkfs.btrfs image && mkdir volume && mount -o loop image volume";
        if !shell(dir.path(), command) {
            eprintln!("skipped: mounting btrfs needs root, btrfs-progs and a kernel with btrfs");
            return None;
        }
        Some(Self(dir))
    }

    fn data_dir(&self) -> PathBuf {
        self.0.path().join("volume/data")
    }

    fn open(&self, id: HostId) -> NodeHost {
        NodeHost::open(NodeHostConfig {
            data_dir: self.data_dir(),
            disk_reserve_bytes: 1,
            ..host_config(&self.0, id.0)
        })
        .unwrap()
    }

    /// Copies in a store with the value 7, whose files are copy-on-write like those that earlier releases created.
    fn add_old_store(&self, id: HostId) {
        let dir = temp_dir();
        let host = NodeHost::open(host_config(&dir, id.0)).unwrap();
        start_alone(&host, 1, List::default()).propose(7, TIMEOUT).unwrap().wait().unwrap();
        host.close(TIMEOUT).unwrap();
        assert!(shell(dir.path(), &format!("cp -r --sparse=never . {} && sync -f {0}", self.data_dir().display())));
    }

    /// Takes all free space but `spare_bytes`, until the returned file is dropped.
    fn fill(&self, spare_bytes: u64) -> File {
        let [filler, spare] = [(); 2].map(|()| tempfile::tempfile_in(self.0.path().join("volume")).unwrap());
        let allocate = |file: &File, at, bytes| fallocate(file, FallocateFlags::empty(), at, bytes).is_ok();
        assert!(spare_bytes == 0 || allocate(&spare, 0, spare_bytes));
        let mut end = 0;
        for bytes in [8 << 20, 256 << 10, 4096] {
            while allocate(&filler, end, bytes) {
                end += bytes;
            }
        }
        filler
    }

    /// Waits until the space of deleted files is free. Only a later transaction of the file system releases it.
    fn release_space(&self) {
        wait_for("the free space", || {
            assert!(shell(self.0.path(), "sync -f volume"));
            let stats = statvfs(self.0.path().join("volume")).unwrap();
            stats.f_bavail * stats.f_frsize >= 32 << 20
        });
    }

    /// Whether each segment is exempt from copy-on-write.
    fn segments_are_nocow(&self) -> bool {
        let paths = fs::read_dir(self.data_dir().join("journal")).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| ioctl_getflags(File::open(path).unwrap()).unwrap()).all(|flags| flags.contains(IFlags::NOCOW))
    }

    fn has_warned(&self) -> bool {
        let dir = self.data_dir().display().to_string();
        LOG.lock().iter().any(|line| line.contains(&dir) && line.contains("copy-on-write"))
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        shell(self.0.path(), "umount --lazy volume");
    }
}

/// Elections write to the journal even while proposals are refused.
fn survives_a_full_volume(volume: &Volume, host: &NodeHost) {
    let mut fillers = Vec::new();
    // A new group needs space in the catalog, so these groups only restart on the full volume.
    for group in 2..20 {
        start_alone(host, group, List::default());
        host.close_replica(GroupId(group)).unwrap().wait().unwrap();
    }
    for group in 2..20 {
        // Fill the volume again each time, because the host frees what it can.
        fillers.push(volume.fill(0));
        start_alone(host, group, List::default()).read((), TIMEOUT).unwrap().wait().unwrap();
    }
    drop(fillers);
    volume.release_space();
    write(&start_alone(host, 20, List::default()), 1);
    assert_eq!(host.info().failed, None);
    host.close(TIMEOUT).unwrap();
    assert!(volume.segments_are_nocow());
}

#[test]
fn a_new_host_survives_a_briefly_full_volume_also_in_a_compressed_directory() {
    for prepare in ["true", "chattr +c volume"] {
        let Some(volume) = Volume::mount() else { return };
        assert!(shell(volume.0.path(), prepare));
        survives_a_full_volume(&volume, &volume.open(unique_id()));
        assert!(!volume.has_warned());
    }
}

#[test]
fn an_old_journal_is_converted_once_there_is_space_and_until_then_the_host_warns() {
    let (Some(volume), id) = (Volume::mount(), unique_id()) else { return };
    volume.add_old_store(id);
    let filler = volume.fill(3 << 20);
    volume.open(id).close(TIMEOUT).unwrap();
    assert!(volume.has_warned() && !volume.segments_are_nocow());
    drop(filler);
    volume.release_space();

    fs::write(volume.data_dir().join("journal/.segment.tmp"), "left by a crash").unwrap();
    let host = volume.open(id);
    assert_eq!(start_alone(&host, 1, List::default()).read((), TIMEOUT).unwrap().wait().unwrap(), [7]);
    survives_a_full_volume(&volume, &host);
}
