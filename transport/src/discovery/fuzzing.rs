//! Fuzz targets for addresses, gossip messages and the `hosts` file. The tests replay their corpus.

use super::codec::{Message, seal};
use super::table::Evidence;
use super::{Address, Table};

/// The memory limit for an input of a few kilobytes.
pub const MEMORY_MAX: usize = 1 << 20;

/// Parses an address, and checks that it round-trips.
pub fn address(data: &[u8]) {
    if let Some(address) = str::from_utf8(data).ok().and_then(|text| text.parse::<Address>().ok()) {
        assert!(address.to_string().bytes().all(|byte| byte.is_ascii_graphic()), "{address:?}");
        assert_eq!(address.to_string().parse(), Ok(address));
    }
}

/// Decodes the input as a message, as a file, and as a file whose 12-byte header is repaired.
pub fn gossip(data: &[u8]) {
    let sent = Message::decode(data).and_then(|message| {
        assert_eq!(Message::decode(&message.encode()).as_ref(), Some(&message));
        if let Message::Offer(table) | Message::Reply(table) = message { Some(table) } else { None }
    });
    let repaired = seal(data.get(12..).unwrap_or_default());
    for table in [sent, Table::from_file(data), Table::from_file(&repaired)].into_iter().flatten() {
        let mut merged = Table::default();
        table.retired().iter().for_each(|host| assert!(merged.retire(*host)));
        table.records().for_each(|record| assert_eq!(merged.merge(record, Evidence::default()), Ok(true)));
        assert_eq!(Table::from_file(&merged.to_file()), Some(table));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_corpus_is_replayed() {
        for (name, target) in [("address", super::address as fn(&[u8])), ("gossip", super::gossip)] {
            let corpus = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
            for file in std::fs::read_dir(corpus).expect("the corpus") {
                target(&std::fs::read(file.expect("an entry").path()).expect("readable"));
            }
        }
    }
}
