//! The only host that survives in the middle of a split can still export both halves.

use super::machines::{Kind, Step};
use super::shards::{CHILD, PARENT, Shards, TYPE};
use crate::cluster::{PATIENCE, until};

/// Loses two hosts in `save_split`, and returns the third once it has dropped the child's part.
pub(super) fn lose_two_hosts<M: Kind>(shards: &mut Shards<M>) -> usize {
    let survivor = shards.leader();
    let lost = [(survivor + 1) % 3, (survivor + 2) % 3];
    lost.iter().for_each(|&i| *shards.envs[i].fails_at.lock().unwrap() = Some(Step::Save));
    let parent = shards.group(survivor, PARENT);
    drop(parent.split(CHILD, TYPE, &[50], PATIENCE).unwrap());
    until("the drop", || (parent.stale_read(()).ok()?.to == 50).then_some(()));
    lost.iter().for_each(|&i| shards.cluster.abort(i));
    survivor
}
