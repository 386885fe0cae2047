//! The names of key spaces and watches, and what follows from a key space's name: its factory and its first group.

use crate::model::machine::RangeMachine;
use longboat::GroupId;
use longboat_cluster::ownership::KeySpace;
use siphasher::sip::SipHasher13;
use std::ops::Range;

/// The longest name of a key space or a watch. The engine allows names of 64 bytes, and this crate adds a prefix or
/// suffix.
const NAME_BYTES_MAX: usize = 48;
/// The longest names of a key space and its machine together.
const NAMES_BYTES_MAX: usize = 56;
/// The IDs of first groups: above the IDs that the catalog allocates, and exact as JSON numbers.
const FIRST_GROUPS: Range<u64> = 1_000_000_000_000_000..2_000_000_000_000_000;

/// Returns the constraint that the name of a key space or a watch violates.
pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain && (1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(());
    }
    Err(format!("must have 1 to {NAME_BYTES_MAX} ASCII letters, digits, '.', '-' and '_'"))
}

/// Like [`check_name`], for a key space whose machine gives it this `factory`.
pub(crate) fn check_names(space: &str, factory: &str) -> Result<(), String> {
    check_name(space)?;
    let machine = factory.split_once(':').map_or("", |(_, machine)| machine);
    if space.len() + machine.len() > NAMES_BYTES_MAX {
        return Err(format!("must have at most {NAMES_BYTES_MAX} bytes together with its machine's name {machine:?}"));
    }
    Ok(())
}

/// The name of a key space's factory. The key space's groups are also served under this name. The name includes the
/// machine's name, so the engine lets no other machine run a replica or send it a request.
pub(crate) fn factory_name<M: RangeMachine>(space: &str) -> String {
    let separator = if M::NAME.is_empty() { "" } else { ":" };
    format!("{}{space}{separator}{}", KeySpace::FACTORY_PREFIX, M::NAME)
}

/// Whether `factory` is the factory of the key space, with any machine.
pub(crate) fn is_of_space(factory: &str, space: &str) -> bool {
    KeySpace::name_in(factory) == Some(space)
}

/// The ID of a key space's first group. All releases must compute the same ID.
pub(crate) fn first_group(space: &str) -> GroupId {
    let hash = SipHasher13::new().hash(space.as_bytes());
    GroupId(FIRST_GROUPS.start + hash % (FIRST_GROUPS.end - FIRST_GROUPS.start))
}
