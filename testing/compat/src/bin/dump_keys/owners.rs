//! Checks that the groups cover all keys exactly once.

use crate::Result;
use longboat::GroupId;
use std::fmt::Debug;
use std::ops::Range;

/// Fails unless each of `all` keys or slots, which `unit` names, is in exactly one of the `owned` ranges.
pub(crate) fn check<K: Ord + Debug>(
    unit: &str,
    all: Range<K>,
    owned: impl Iterator<Item = (GroupId, Range<K>)>,
) -> Result {
    let mut owned: Vec<_> = owned.filter(|(_, range)| !range.is_empty()).collect();
    owned.sort_by(|one, other| one.1.start.cmp(&other.1.start));
    let mut end = all.start;
    for (group, range) in owned {
        if range.start < end {
            let remedy = "delete the outdated group, or let the server of release 0.1.4 compare the groups";
            return Err(
                format!("the {unit} from {:?} have an owner besides group {group}; {remedy}", range.start).into()
            );
        }
        if range.start > end {
            break;
        }
        end = range.end;
    }
    if end < all.end {
        let remedy = "name the directories of all hosts, or restore the missing group";
        return Err(format!("the {unit} from {end:?} have no owner; {remedy}").into());
    }
    Ok(())
}
