//! Files attached to snapshots survive restarts, transfers and exports.

use longboat::*;
use std::io::{Read, Write};
use std::path::PathBuf;
use testkit::*;

/// Keeps the length of its list in its snapshot, and the list itself in a file beside it.
#[derive(Debug)]
struct Attached {
    dir: PathBuf,
    values: Vec<u8>,
    expected: u64,
}

impl StateMachine for Attached {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = Vec<u8>;

    fn apply(&mut self, _: Index, value: u64) -> Result<u64, MachineError> {
        self.values.push(value as u8);
        Ok(self.values.len() as u64)
    }

    fn lookup(&self, (): ()) -> Result<Vec<u8>, MachineError> {
        Ok(self.values.clone())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        std::fs::write(self.dir.join("list"), &self.values)?;
        Ok(out.write_all(&(self.values.len() as u64).to_le_bytes())?)
    }

    fn save_files(&self, files: &mut SnapshotFiles) -> Result<(), MachineError> {
        files.add(7, self.dir.join("list"), b"the list")
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.expected = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        let file = files.find(7).ok_or_else(|| MachineError::user("no list"))?;
        assert_eq!((file.metadata(), file.bytes()), (&b"the list"[..], self.expected));
        self.values = std::fs::read(file.path())?;
        Ok(())
    }
}

#[test]
fn files_of_a_state_machine_travel_in_its_snapshots() {
    let machine =
        |hosts: &Hosts, id, _| Attached { dir: hosts.storage(id).to_owned(), values: Vec::new(), expected: 0 };
    let mut cluster = Groups::new(Hosts::start(3, |_| {}), machine).with_groups(1);
    cluster.put_all(1, 1, 0..20);
    cluster.close(3);
    cluster.put_all(1, 1, 20..60);
    (1..=2).for_each(|id| _ = snapshot(&cluster.group(id, 1)));
    // The attached file reaches a follower that needs a snapshot, and a replica that restarts.
    cluster.open(3);
    let expected: Vec<u8> = (0..60).collect();
    assert_eq!(cluster.read(3, 1), expected);
    assert!(cluster.group(3, 1).info().snapshots_installed >= 1);
    (1..=2).for_each(|id| cluster.close(id));
    (1..=2).for_each(|id| cluster.open(id));
    (1..=2).for_each(|id| assert_eq!(cluster.read(id, 1), expected));
    // The attached file is included in an export, and reaches a group that starts from that export.
    let target = temp_dir();
    let dir = export(&cluster.group(1, 1), &target);
    assert_eq!(inspect_snapshot(&dir).unwrap().files, [(7, 60)]);
    cluster.start_as(1, 2, ReplicaStart::from_snapshot(&dir, voters([1]))).unwrap();
    assert_eq!(cluster.read(1, 2), expected);
}

#[test]
fn an_export_is_read_without_a_host() {
    let (hosts, target) = (Hosts::start(1, |_| {}), temp_dir());
    // The file has several blocks.
    let values = Vec::from_iter((0..5_000_000).map(|at| (at % 251) as u8));
    let machine = Attached { dir: hosts.storage(1).to_owned(), values: values.clone(), expected: 0 };
    let config = GroupConfig { snapshot_compression: Compression::Zstd, ..group_config(3, 1) };
    let group = hosts[1].start_replica(bootstrap([1]), config, || machine).unwrap();
    let length = put(&group, 9);
    let (dir, applied) = (export(&group, &target), group.info().applied);
    drop(hosts);

    let read_all = || -> Result<_, Box<dyn std::error::Error>> {
        let (mut reader, mut state, mut contents) = (ExportReader::open(&dir)?, Vec::new(), Vec::new());
        assert_eq!((reader.group(), reader.index()), (GroupId(3), applied));
        reader.read_to_end(&mut state)?;
        let file = reader.next_file()?.unwrap();
        assert_eq!((file.id, &file.metadata[..], file.bytes), (7, &b"the list"[..], length));
        reader.read_to_end(&mut contents)?;
        assert_eq!(reader.next_file()?, None);
        Ok((state, contents))
    };
    assert!(read_all().unwrap() == (length.to_le_bytes().to_vec(), [&values[..], &[9]].concat()));
    flip_a_bit(&dir.join("snapshot.bin"));
    assert_has(&read_all().unwrap_err().to_string(), "corrupt");
}
