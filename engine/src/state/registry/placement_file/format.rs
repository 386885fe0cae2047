//! The encodings of the `placement` file. See `docs/internals/log-format.md`.
//!
//! Versions 1 and 2 are only read. Version 3 is a sequence of records: the first record lists all groups, and each
//! later record lists the groups that one flush has changed. A record starts at a block boundary, and is written only
//! after the previous record is durable, so only the last record can be torn. Version 4 differs only in that its first
//! record also lists the merged groups.

use super::{DeletedGroup, Managed, Merged, Records, Remains};
use longboat_raft::{GroupId, crc};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

const MAGIC_1: [u8; 8] = *b"LBPLACE1";
/// Like version 1, with remains.
const MAGIC_2: [u8; 8] = *b"LBPLACE2";
/// Begins each record of version 3.
const MAGIC_3: [u8; 8] = *b"LBPLACE3";
/// Begins the first record while there are merged groups.
const MAGIC_4: [u8; 8] = *b"LBPLACE4";
const BLOCK_BYTES: usize = 4096;
/// The limit of one record. Enough for more than half a million groups with the longest names.
pub(super) const RECORD_BYTES_MAX: u64 = 64 << 20;

/// All that the file has about one group.
type Row = (GroupId, Option<Managed>, Option<DeletedGroup>, Option<Remains>);

fn decode_whole(bytes: &[u8]) -> Option<Records> {
    let (magic, rest) = bytes.split_first_chunk()?;
    let (sum, body) = rest.split_first_chunk()?;
    if crc::crc32c(0, body) != u32::from_le_bytes(*sum) {
        return None;
    }
    let (records, rest) = postcard::take_from_bytes(body).ok()?;
    let (remains, rest) = match *magic {
        MAGIC_1 => (BTreeMap::new(), rest),
        MAGIC_2 => postcard::take_from_bytes(rest).ok()?,
        _ => return None,
    };
    rest.is_empty().then_some(Records { remains, ..records })
}

/// Encodes the file's first record, which lists all groups.
pub(super) fn encode_first_record(records: &Records) -> io::Result<Vec<u8>> {
    let groups = BTreeSet::from_iter(records.replicas.keys().chain(records.deleted.keys()).copied());
    encode_rows(records, groups, Some(&records.merged).filter(|merged| !merged.groups.is_empty()))
}

/// Encodes a record with these groups.
pub(super) fn encode_record(records: &Records, groups: impl IntoIterator<Item = GroupId>) -> io::Result<Vec<u8>> {
    encode_rows(records, groups, None)
}

/// The record is padded to whole blocks.
fn encode_rows(
    records: &Records,
    groups: impl IntoIterator<Item = GroupId>,
    merged: Option<&Merged>,
) -> io::Result<Vec<u8>> {
    let row = |group| (group, records.replicas.get(&group), records.deleted.get(&group), records.remains.get(&group));
    let rows = Vec::from_iter(groups.into_iter().map(row));
    let (magic, body) = match merged {
        None => (MAGIC_3, postcard::to_extend(&rows, Vec::new())),
        Some(merged) => (MAGIC_4, postcard::to_extend(&(rows, merged), Vec::new())),
    };
    let body = body.map_err(|error| io::Error::other(error.to_string()))?;
    let (sum, length) = (crc::crc32c(0, &body).to_le_bytes(), (body.len() as u32).to_le_bytes());
    let mut bytes = [&magic[..], &sum, &length, &body].concat();
    if bytes.len() as u64 > RECORD_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "too many managed replicas and deleted groups"));
    }
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    Ok(bytes)
}

/// Decodes a file of any version.
pub(super) fn decode(mut bytes: &[u8]) -> Option<Records> {
    if !bytes.starts_with(&MAGIC_3) && !bytes.starts_with(&MAGIC_4) {
        return decode_whole(bytes);
    }
    // The first record cannot be torn, because it was synced before the file was renamed into place. Without it, the
    // file is corrupt.
    let mut records = None;
    while let Some((rows, merged, length)) = decode_record(bytes) {
        let Records { replicas, deleted: deletions, remains: all_remains, .. } =
            records.get_or_insert_with(|| Records { merged, ..Records::default() });
        for (group, replica, deleted, remains) in rows {
            super::set(replicas, group, replica);
            super::set(deletions, group, deleted);
            super::set(all_remains, group, remains);
        }
        bytes = bytes.get(length..).unwrap_or_default();
    }
    let is_corrupt = (0..bytes.len()).step_by(BLOCK_BYTES).any(|at| decode_record(&bytes[at..]).is_some());
    records.filter(|_| !is_corrupt)
}

/// The contents of the record that `bytes` start with, and its length with the padding.
fn decode_record(bytes: &[u8]) -> Option<(Vec<Row>, Merged, usize)> {
    let (magic, rest) = bytes.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let (rows, merged) = match *magic {
        _ if crc::crc32c(0, body) != u32::from_le_bytes(*sum) => return None,
        MAGIC_3 => (postcard::from_bytes(body).ok()?, Merged::default()),
        MAGIC_4 => postcard::from_bytes(body).ok()?,
        _ => return None,
    };
    Some((rows, merged, (bytes.len() - rest.len()).next_multiple_of(BLOCK_BYTES)))
}

#[cfg(test)]
mod tests {
    use super::super::ANY_HOST;
    use super::*;
    use longboat_raft::{GroupEpoch, HostId, Index, ReplicaId};

    const FIXTURE: &[u8] = include_bytes!("../../../../tests/fixtures/placement-1");
    const FIXTURE_2: &[u8] = include_bytes!("../../../../tests/fixtures/placement-2");

    #[test]
    fn the_first_version_is_read() {
        let managed = |replica, witness, deleting| Managed {
            replica: ReplicaId(replica),
            machine: "kv".to_owned(),
            witness,
            deleting,
        };
        let records = Records {
            replicas: [(GroupId(1), managed(4, false, None)), (GroupId(300), managed(3, true, Some(GroupEpoch(1))))]
                .into(),
            deleted: [(GroupId(7), DeletedGroup { history: 1, hosts: [HostId(1), HostId(2)].into() })].into(),
            ..Records::default()
        };
        assert_eq!(decode(FIXTURE), Some(records));
    }

    #[test]
    fn the_second_version_is_read() {
        let records = Records {
            replicas: BTreeMap::new(),
            deleted: [(GroupId(7), DeletedGroup { history: 1, hosts: [ANY_HOST, HostId(2)].into() })].into(),
            remains: [(GroupId(7), Remains::new((Index(9), Index(10)), b"abc".to_vec()))].into(),
            merged: Merged::default(),
        };
        assert_eq!(decode(FIXTURE_2), Some(records));
    }

    #[test]
    fn a_changed_or_truncated_file_is_refused() {
        for at in 0..FIXTURE.len() {
            let mut changed = FIXTURE.to_vec();
            changed[at] ^= 1;
            assert_eq!((decode(&changed), decode(&FIXTURE[..at])), (None, None), "byte {at}");
        }
    }

    /// Three records: group 1 is created, group 2 is created, and group 1 is deleted. Also returns the state after each
    /// record.
    fn three_records() -> (Vec<u8>, Vec<Records>) {
        let (mut file, mut states, mut records) = (Vec::new(), Vec::new(), Records::default());
        for (group, is_deleted) in [(GroupId(1), false), (GroupId(2), false), (GroupId(1), true)] {
            let managed = Managed { replica: ReplicaId(3), machine: "kv".to_owned(), witness: false, deleting: None };
            super::super::set(&mut records.replicas, group, (!is_deleted).then_some(managed));
            if is_deleted {
                records.deleted.insert(group, DeletedGroup { history: 1, hosts: [HostId(2)].into() });
                records.remains.insert(group, Remains::new((Index(9), Index(10)), b"abc".to_vec()));
            }
            file.extend(encode_record(&records, [group]).expect("encodes"));
            states.push(records.clone());
        }
        (file, states)
    }

    #[test]
    fn the_third_version_is_read_and_written_unchanged() {
        const FIXTURE_3: &[u8] = include_bytes!("../../../../tests/fixtures/placement-3");
        let (file, states) = three_records();
        assert_eq!(file, FIXTURE_3);
        assert_eq!(decode(FIXTURE_3).as_ref(), states.last());
    }

    #[test]
    fn the_fourth_version_is_read_and_written_unchanged() {
        const FIXTURE_4: &[u8] = include_bytes!("../../../../tests/fixtures/placement-4");
        let mut records = Records::default();
        (records.merged.cluster, records.merged.revived) = (5, [GroupId(8)].into());
        [7, 8].into_iter().for_each(|group| records.merged.groups.insert(GroupId(group), Some("r".to_owned())));
        let mut file = encode_first_record(&records).expect("encodes");
        records.deleted.insert(GroupId(9), DeletedGroup { history: 1, hosts: BTreeSet::new() });
        file.extend(encode_record(&records, [GroupId(9)]).expect("encodes"));
        assert_eq!(file, FIXTURE_4);
        assert_eq!(decode(FIXTURE_4), Some(records));
    }

    #[test]
    fn only_the_last_record_may_be_torn() {
        let (file, states) = three_records();
        for record in 0..3 {
            for at in (record * BLOCK_BYTES..).take(20) {
                let mut changed = file.clone();
                changed[at] ^= 1;
                assert_eq!(decode(&changed).as_ref(), (record == 2).then(|| &states[1]), "byte {at}");
                assert_eq!(
                    decode(&file[..at]).as_ref(),
                    record.checked_sub(1).map(|before| &states[before]),
                    "{at} bytes"
                );
            }
        }
    }
}
