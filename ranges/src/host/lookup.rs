//! Answers [`FindRanges`]. The answer needs no disk and wakes no group.

use crate::client::route::Route;
use crate::client::route::lookup::{FindRanges, Hint};
use crate::host::store::Storage;
use crate::model::descriptor::Descriptor;
use crate::model::message::Target;
use longboat::GroupId;
use longboat_cluster::Node;
use longboat_engine::HostShared;
use std::sync::Arc;

/// The most ranges in an answer.
const HINTS_MAX: usize = 64;
/// The most ranges in an answer that start at or before a key. The nearest range may already have been merged into its
/// left neighbour.
const PRECEDING_MAX: usize = 4;
/// The most stopped ranges that an answer skips, in each direction. Any number of retired ranges may lie inside the
/// span of the key's owner.
const EXAMINED_MAX: usize = 4_096;

/// Answers for all key spaces in `storage`. The node outlives its host, so it must not keep the store open.
pub(crate) fn serve(node: &Node, storage: &Arc<Storage>) {
    let storage = Arc::downgrade(storage);
    node.serve(move |node, request: FindRanges, _| {
        std::future::ready(storage.upgrade().map(|storage| answer(node.host(), &storage, &request)).unwrap_or_default())
    });
}

fn answer(host: &HostShared, storage: &Storage, FindRanges { space, target }: &FindRanges) -> Vec<Hint> {
    // The ranges before this place start at or before the target.
    let place = match target {
        Target::Key(key) => (space.clone(), [&key[..], &[0]].concat(), GroupId::ZERO),
        Target::Before(Some(key)) => (space.clone(), key.clone(), GroupId::ZERO),
        Target::Before(None) => (format!("{space}\0"), Vec::new(), GroupId::ZERO),
    };
    let directory = storage.directory();
    let hints = |ranges: &mut dyn Iterator<Item = (&(String, Vec<u8>, GroupId), &Descriptor)>, count| {
        let ranges = ranges.take_while(|((name, ..), _)| name == space);
        let claiming = ranges.filter(|(_, descriptor)| descriptor.state().claims()).take(EXAMINED_MAX);
        let running = claiming.filter_map(|((_, _, group), descriptor)| {
            let replica = host.group(*group).filter(|replica| replica.descriptor().is_some())?;
            let leader = replica.leader().and_then(|(_, leader)| replica.membership().host_of(leader));
            Some(Hint { route: Route::new(*group, descriptor), leader })
        });
        Vec::from_iter(running.take(count))
    };
    let preceding = if matches!(target, Target::Key(_)) { PRECEDING_MAX } else { HINTS_MAX };
    let mut found = hints(&mut directory.range(..&place).rev(), preceding);
    found.extend(hints(&mut directory.range(&place..), HINTS_MAX - preceding));
    found
}
