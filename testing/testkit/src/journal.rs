//! Corrupts a host's journal for tests.

use std::path::Path;

fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap())
}

/// Flips a bit in the middle one of the group's frames in a journal segment. The journal's format is in
/// `docs/internals/log-format.md`.
pub fn damage_journal(journal: &Path, group: u64) {
    for entry in std::fs::read_dir(journal).expect("listed") {
        let path = entry.expect("listed").path();
        let Ok(mut bytes) = std::fs::read(&path) else { continue };
        let records =
            (4096..bytes.len().saturating_sub(64)).step_by(4096).filter(|at| bytes[*at..].starts_with(b"LBRC"));
        let mut frames = Vec::new();
        for at in records {
            let items = (0..word(&bytes, at + 40) as u32 as usize).map(|n| at + 64 + 16 * n);
            let of_group = items.filter(|item| word(&bytes, *item) == group);
            frames.extend(of_group.map(|item| at + word(&bytes, item + 8) as u32 as usize));
        }
        if frames.len() > 4 {
            bytes[frames[frames.len() / 2] + 20] ^= 4;
            std::fs::write(&path, bytes).expect("written");
            return;
        }
    }
    panic!("no journal segment with frames of group {group}");
}
