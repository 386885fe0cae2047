//! Hosts on a loop-mounted btrfs volume. Without the right to mount one, the tests say so and check nothing.
#![cfg(target_os = "linux")]

use crate::cluster::{PATIENCE, config, until};
use crate::machine::List;
use crate::tls::{LOG, unique_id};
use longboat::*;
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

struct Volume(TempDir);

/// Runs a shell command in `dir`, and returns whether it succeeded.
fn shell(dir: &Path, command: &str) -> bool {
    Command::new("sh").current_dir(dir).args(["-c", command]).output().is_ok_and(|output| output.status.success())
}

impl Volume {
    fn mount() -> Option<Self> {
        let dir = TempDir::new().unwrap();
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
        NodeHost::open(NodeHostConfig { data_dir: self.data_dir(), disk_reserve_bytes: 1, ..config(&self.0, id.0) })
            .unwrap()
    }

    /// Copies in a store with the value 7, whose files are copy-on-write like those that earlier releases created.
    fn add_old_store(&self, id: HostId) {
        let dir = TempDir::new().unwrap();
        let host = NodeHost::open(config(&dir, id.0)).unwrap();
        start(&host, 1).propose(7, PATIENCE).unwrap().wait().unwrap();
        host.close(PATIENCE).unwrap();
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

fn start(host: &NodeHost, group: u64) -> Group<List> {
    let config = GroupConfig { group: GroupId(group), replica: ReplicaId(1), ..Default::default() };
    host.start_replica(ReplicaStart::bootstrap([(ReplicaId(1), host.info().host)]), config, List::default).unwrap()
}

/// Elections write to the journal even while proposals are refused.
fn survives_a_full_volume(volume: &Volume, host: &NodeHost) {
    let mut fillers = Vec::new();
    for group in 2..20 {
        // Again each time, because the host frees what it can.
        fillers.push(volume.fill(0));
        start(host, group).read((), PATIENCE).unwrap().wait().unwrap();
    }
    drop(fillers);
    let group = start(host, 20);
    until("a write", || group.propose(1, PATIENCE).ok()?.wait().ok());
    assert_eq!(host.info().failed, None);
    host.close(PATIENCE).unwrap();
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
    volume.open(id).close(PATIENCE).unwrap();
    assert!(volume.has_warned() && !volume.segments_are_nocow());
    drop(filler);
    assert!(shell(volume.0.path(), "sync -f volume"));

    fs::write(volume.data_dir().join("journal/.segment.tmp"), "left by a crash").unwrap();
    let host = volume.open(id);
    assert_eq!(start(&host, 1).read((), PATIENCE).unwrap().wait().unwrap(), [7]);
    survives_a_full_volume(&volume, &host);
}
