//! The encoding of gossip messages and of the `hosts` file. See `docs/internals/wire-format.md`.
//!
//! Invariant: a decoded table is within all limits, and names no host twice.

use super::labels::METADATA_ENTRIES_MAX;
use super::table::{HOSTS_MAX, RETIRED_MAX};
use super::{Labels, Record, Table};
use crate::wire::{BODY_GOSSIP, WIRE_VERSION};
use bytes::{Buf, BufMut, Bytes};
use longboat_raft::{HostId, StoreId};
use std::collections::BTreeMap;

/// The size limit of a message and of the file. The largest table takes about half of it.
pub const ENCODED_BYTES_MAX: usize = 4 << 20;
/// The last byte is the file's version.
const FILE_MAGIC: [u8; 8] = *b"LBHOSTS1";

/// One message of a gossip exchange between two hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// The hash of the sender's table of hosts. The receiver replies with its own table if that table's hash differs.
    Digest(u64),
    /// The sender's table. The receiver replies with its own table if the two tables still differ after merging.
    Offer(Table),
    /// The sender's table, which ends the exchange.
    Reply(Table),
}

/// Whether a frame's body is a gossip message.
pub(crate) fn is_gossip(body: &[u8]) -> bool {
    body.first() == Some(&BODY_GOSSIP)
}

impl Message {
    pub(crate) fn encode(&self) -> Bytes {
        let header = |kind| vec![BODY_GOSSIP, WIRE_VERSION, kind, 0];
        Bytes::from(match self {
            Self::Digest(digest) => [header(1), digest.to_le_bytes().into()].concat(),
            Self::Offer(table) => [header(2), encode_table(table)].concat(),
            Self::Reply(table) => [header(3), encode_table(table)].concat(),
        })
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let [BODY_GOSSIP, WIRE_VERSION, kind, _, rest @ ..] = body else { return None };
        match kind {
            1 => Some(Self::Digest(u64::from_le_bytes(rest.try_into().ok()?))),
            2 => decode_table(rest).map(Self::Offer),
            3 => decode_table(rest).map(Self::Reply),
            _ => None,
        }
    }
}

impl Table {
    /// Returns the contents of the `hosts` file.
    pub fn to_file(&self) -> Vec<u8> {
        seal(&encode_table(self))
    }

    /// Reads the `hosts` file. Returns `None` if it is corrupt or has another version.
    pub fn from_file(bytes: &[u8]) -> Option<Self> {
        let (checksum, body) = bytes.strip_prefix(&FILE_MAGIC)?.split_first_chunk()?;
        (crc32fast::hash(body) == u32::from_le_bytes(*checksum)).then(|| decode_table(body))?
    }
}

/// Prepends the file's header.
pub(super) fn seal(body: &[u8]) -> Vec<u8> {
    [&FILE_MAGIC[..], &crc32fast::hash(body).to_le_bytes(), body].concat()
}

fn encode_table(table: &Table) -> Vec<u8> {
    fn put_text(out: &mut Vec<u8>, text: &str) {
        out.put_u16_le(text.len() as u16);
        out.put_slice(text.as_bytes());
    }
    let mut out = Vec::new();
    out.put_u32_le(table.records.len() as u32);
    for record in table.records() {
        out.put_u64_le(record.host.0);
        out.put_u128_le(record.store.0);
        for word in [record.approvals, record.incarnation, record.sequence] {
            out.put_u64_le(word);
        }
        put_text(&mut out, &record.address.to_string());
        put_text(&mut out, record.labels.zone().unwrap_or_default());
        out.put_u32_le(record.labels.metadata().len() as u32);
        for (key, value) in record.labels.metadata() {
            put_text(&mut out, key);
            put_text(&mut out, value);
        }
    }
    out.put_u32_le(table.retired.len() as u32);
    table.retired.iter().for_each(|host| out.put_u64_le(host.0));
    out
}

fn decode_table(bytes: &[u8]) -> Option<Table> {
    let (mut reader, mut table) = (Reader(bytes), Table::default());
    for _ in 0..reader.count(HOSTS_MAX)? {
        let record = reader.record()?;
        table.records.insert(record.host, record).is_none().then_some(())?;
    }
    for _ in 0..reader.count(RETIRED_MAX)? {
        let host = reader.host()?;
        (table.get(host).is_none() && table.retired.insert(host)).then_some(())?;
    }
    reader.0.is_empty().then_some(table)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn record(&mut self) -> Option<Record> {
        let (host, store) = (self.host()?, StoreId(self.0.try_get_u128_le().ok()?));
        let (approvals, incarnation, sequence) = (self.word()?, self.word()?, self.word()?);
        let address = self.text()?.parse().ok()?;
        let zone = Some(self.text()?).filter(|zone| !zone.is_empty()).map(str::to_owned);
        let mut metadata = BTreeMap::new();
        for _ in 0..self.count(METADATA_ENTRIES_MAX)? {
            metadata.insert(self.text()?.to_owned(), self.text()?.to_owned());
        }
        let labels = Labels::new(zone, metadata).ok()?;
        Some(Record { host, store, address, labels, approvals, incarnation, sequence })
    }

    fn word(&mut self) -> Option<u64> {
        self.0.try_get_u64_le().ok()
    }

    fn host(&mut self) -> Option<HostId> {
        self.word().filter(|id| *id != 0).map(HostId)
    }

    fn count(&mut self, limit: usize) -> Option<usize> {
        Some(self.0.try_get_u32_le().ok()? as usize).filter(|count| *count <= limit)
    }

    fn text(&mut self) -> Option<&'a str> {
        let len = self.0.try_get_u16_le().ok()?;
        let (text, rest) = self.0.split_at_checked(len.into())?;
        self.0 = rest;
        str::from_utf8(text).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_1_file_is_read_and_any_corruption_is_detected() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus/gossip/hosts-v1");
        let file = std::fs::read(path).expect("the fixture");
        let table = Table::from_file(&file).expect("valid");
        let record = table.get(HostId(2)).expect("a record");
        assert_eq!((record.store, record.approvals, record.incarnation, record.sequence), (StoreId(1 << 64), 1, 5, 3));
        assert_eq!((&*record.address.to_string(), record.labels.zone()), ("localhost:7002", Some("west")));
        assert_eq!((&*record.labels.metadata()["client"], table.retired()), ("6379", &[HostId(9)].into()));
        assert_eq!(table.to_file(), file);
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 2;
            assert_eq!((Table::from_file(&damaged), Table::from_file(&file[..at])), (None, None), "byte {at}");
        }
    }

    #[test]
    fn the_largest_table_fits_a_message_and_a_larger_one_is_refused() {
        let metadata = (10..42).map(|key| (key.to_string(), "v".repeat(30))).collect();
        let labels = Labels::new(Some("z".repeat(64)), metadata).expect("valid");
        let address = format!("{}a.:65535", "a.".repeat(126)).parse().expect("valid");
        let record = Record { labels, ..Record::claim(HostId(1), (StoreId(1), 1), address) };
        let mut table = Table::default();
        table.records.extend((1..=HOSTS_MAX as u64).map(HostId).map(|host| (host, Record { host, ..record.clone() })));
        table.retired.extend((0..RETIRED_MAX as u64).map(|n| HostId(u64::MAX - n)));
        let body = Message::Offer(table.clone()).encode();
        assert!(body.len() < ENCODED_BYTES_MAX && Message::decode(&body) == Some(Message::Offer(table.clone())));
        table.retired.insert(HostId(5_000));
        assert!(Message::decode(&Message::Offer(table).encode()).is_none());
    }
}
