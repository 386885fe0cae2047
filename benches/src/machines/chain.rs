//! A state machine that keeps its history as a hash chain, which reveals lost, duplicated and reordered commands.

use longboat::{Index, MachineError, StateMachine};
use std::io;

/// A position in the history: the number of commands through that position, and their hash in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Commands so far.
    pub count: u64,
    /// The hash of the commands so far.
    pub hash: u64,
}

/// Extends the hash of a sequence of commands by one more command, `serial`.
pub const fn chained(hash: u64, serial: u64) -> u64 {
    let mixed = (hash ^ serial).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0xBF58_476D_1CE4_E5B9).rotate_left(31)
}

/// A client's acknowledged commands, as the links that a history must have to contain them all.
///
/// A link's hash confirms every command that preceded the link in the state machine that returned it. A new link
/// therefore replaces the previous link only if it directly follows that link. Otherwise the state machine may have
/// lost commands between the two links.
#[derive(Clone, Debug, Default)]
pub(crate) struct Acknowledged(Vec<Link>);

impl Acknowledged {
    /// Records that the command `serial` returned `link`.
    pub(crate) fn add(&mut self, serial: u64, link: Link) {
        self.0.pop_if(|last| link == Link { count: last.count + 1, hash: chained(last.hash, serial) });
        self.0.push(link);
    }

    pub(crate) fn links(&self) -> &[Link] {
        &self.0
    }

    /// Keeps only the longest link. Once a history is known to have all links, the longest link proves the shorter
    /// links.
    pub(crate) fn set_verified(&mut self) {
        self.0 = Vec::from_iter(self.0.iter().copied().max_by_key(|link| link.count));
    }
}

/// The history, one hash a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    hashes: Vec<u64>,
}

impl StateMachine for Chain {
    /// A serial number that is proposed once.
    type Command = u64;
    type Output = Link;
    /// The number of commands of a prefix.
    type Query = u64;
    /// The last link of the queried prefix, or of the whole history if the history is shorter.
    type Answer = Link;

    fn apply(&mut self, _index: Index, serial: u64) -> Result<Link, MachineError> {
        let hash = chained(self.hashes.last().copied().unwrap_or(0), serial);
        self.hashes.push(hash);
        Ok(Link { count: self.hashes.len() as u64, hash })
    }

    fn lookup(&self, prefix: u64) -> Result<Link, MachineError> {
        let count = prefix.min(self.hashes.len() as u64);
        let hash = count.checked_sub(1).map_or(0, |last| self.hashes[last as usize]);
        Ok(Link { count, hash })
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        out.write_all(&(self.hashes.len() as u64).to_le_bytes())?;
        for hash in &self.hashes {
            out.write_all(&hash.to_le_bytes())?;
        }
        Ok(())
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.hashes.clear();
        for _ in 0..u64::from_le_bytes(bytes) {
            input.read_exact(&mut bytes)?;
            self.hashes.push(u64::from_le_bytes(bytes));
        }
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.hashes.last().copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(serials: &[u64]) -> Chain {
        let mut chain = Chain::default();
        for &serial in serials {
            chain.apply(Index(1), serial).expect("never fails");
        }
        chain
    }

    #[test]
    fn chain_detects_lost_duplicated_and_reordered_commands() {
        let good = chain(&[5, 6, 7]).lookup(3).expect("never fails");
        for other in [&[5, 7][..], &[5, 6, 6, 7], &[6, 5, 7]] {
            assert_ne!(chain(other).lookup(3).expect("never fails"), good, "{other:?}");
        }
        assert_eq!(chain(&[5, 6, 7, 8]).lookup(3).expect("never fails"), good, "a longer history keeps it");
    }

    #[test]
    fn a_lost_command_is_found_although_later_ones_overtake_it() {
        // 7 has an unknown outcome.
        for (survivors, is_whole) in [(&[5, 6][..], true), (&[5, 6, 7], true), (&[5], false), (&[5, 7], false)] {
            let mut acknowledged = Acknowledged::default();
            let mut write = |history: &mut Chain, serials: [u64; 2]| {
                for serial in serials {
                    acknowledged.add(serial, history.apply(Index(1), serial).expect("never fails"));
                }
            };
            write(&mut Chain::default(), [5, 6]);
            let mut history = chain(survivors);
            write(&mut history, [8, 9]);
            let is_found = |link: &Link| history.lookup(link.count).expect("never fails") == *link;
            assert_eq!(acknowledged.links().iter().all(is_found), is_whole, "{survivors:?}");
            assert!(acknowledged.links().len() <= 2, "{acknowledged:?}");
        }
    }

    #[test]
    fn a_saved_history_recovers_to_the_same_links() {
        let before = chain(&[1, 2, 3]);
        let mut file = Vec::new();
        before.save(&mut file).expect("a vector takes all");
        let mut after = chain(&[9]);
        after.recover(&mut file.as_slice()).expect("what was saved");
        assert_eq!(after, before);
    }
}
