//! Numbers hosts in the order of their first use, for tables that every message looks up.

use ahash::AHashMap;
use longboat_raft::HostId;

/// The number of hosts that can be looked up without hashing, if their IDs are consecutive.
const RECENT: usize = 32;

#[derive(Default)]
pub(super) struct HostNumbers {
    /// The last host looked up for each remainder of the ID.
    recent: [Option<(HostId, usize)>; RECENT],
    all: AHashMap<HostId, usize>,
}

impl HostNumbers {
    /// The host's number. A new host gets the next unused number.
    #[inline]
    pub(super) fn of(&mut self, host: HostId) -> usize {
        match self.recent[host.0 as usize % RECENT] {
            Some((known, number)) if known == host => number,
            _ => self.look_up(host),
        }
    }

    #[inline(never)]
    fn look_up(&mut self, host: HostId) -> usize {
        let next = self.all.len();
        let number = *self.all.entry(host).or_insert(next);
        self.recent[host.0 as usize % RECENT] = Some((host, number));
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colliding_hosts_keep_their_numbers() {
        let (mut numbers, other) = (HostNumbers::default(), 7 + RECENT as u64);
        assert_eq!([7, other, 0, 7, 7, other].map(|host| numbers.of(HostId(host))), [0, 1, 2, 0, 0, 1]);
    }
}
