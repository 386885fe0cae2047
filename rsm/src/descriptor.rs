//! The keys that a group owns, as its state machine reports them.
//!
//! The state machine is the only source of a descriptor. The engine publishes the descriptor, and copies it into full
//! snapshots ahead of their session section. The engine never passes a descriptor back to the state machine.

use crate::machine::MachineError;
use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};

/// The first bytes of a session section that starts with a descriptor.
const VERSION: [u8; 4] = 7u32.to_le_bytes();

/// The span of keys that a group owns in a key space. See
/// [`StateMachine::range_descriptor`](crate::StateMachine::range_descriptor).
///
/// The groups of a key space must cover that key space exactly once. Keys are ordered as byte strings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RangeDescriptor {
    /// The name of the key space.
    pub space: String,
    /// The first key.
    pub start: Vec<u8>,
    /// The first key after the span, or `None` if the span has no end.
    pub end: Option<Vec<u8>>,
    /// Rises with each change of the span or the state. Of two descriptors that overlap, the later descriptor has the
    /// higher generation.
    pub generation: u64,
    /// Whether the group serves the keys of the span.
    pub state: RangeState,
}

/// What a group does with the keys of its [`RangeDescriptor`]. Only groups that merge need more than the default.
// Snapshots store these numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RangeState {
    /// The group serves its keys.
    #[default]
    Serving = 0,
    /// The group serves its keys, and is taking over the keys of its right neighbour.
    Merging = 1,
    /// The group refuses requests while its left neighbour takes over its keys.
    Frozen = 2,
    /// The group refuses requests until it has verified that no other group owns its keys, as it must after a restore
    /// or a recovery.
    Checking = 3,
    /// Another group has taken over the keys, as in a merge. This group owns nothing, and is about to be deleted.
    Retired = 4,
}

impl RangeState {
    const ALL: [Self; 5] = [Self::Serving, Self::Merging, Self::Frozen, Self::Checking, Self::Retired];

    /// Whether the group answers requests for its keys.
    pub fn serves(self) -> bool {
        matches!(self, Self::Serving | Self::Merging)
    }
}

impl RangeDescriptor {
    /// Describes the keys from `start` to before `end`.
    pub fn new(space: impl Into<String>, start: Vec<u8>, end: Option<Vec<u8>>, generation: u64) -> Self {
        Self { space: space.into(), start, end, generation, state: RangeState::Serving }
    }

    /// Sets [`RangeDescriptor::state`].
    #[must_use]
    pub fn with_state(self, state: RangeState) -> Self {
        Self { state, ..self }
    }

    /// Builds a session section that has this descriptor, followed by `section`.
    pub(crate) fn prepend_to(&self, section: &[u8]) -> Vec<u8> {
        let mut out = VERSION.to_vec();
        out.put_u64_le(self.generation);
        for field in [self.space.as_bytes(), &self.start, self.end.as_deref().unwrap_or_default()] {
            out.put_u32_le(field.len() as u32);
            out.put_slice(field);
        }
        out.put_u8((self.state as u8) << 1 | u8::from(self.end.is_some()));
        out.put_slice(section);
        out
    }

    /// Splits a session section into its descriptor and the remaining bytes.
    pub(crate) fn split_off(section: &[u8]) -> Result<(Option<Self>, &[u8]), MachineError> {
        let Some(mut rest) = section.strip_prefix(&VERSION) else { return Ok((None, section)) };
        let descriptor =
            Self::take(&mut rest).ok_or_else(|| MachineError::Sessions("invalid descriptor".to_owned()))?;
        Ok((Some(descriptor), rest))
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let generation = input.try_get_u64_le().ok()?;
        let mut field = || {
            let len = input.try_get_u32_le().ok()?;
            input.split_off(..len as usize).map(<[u8]>::to_vec)
        };
        let (space, start, end) = (String::from_utf8(field()?).ok()?, field()?, field()?);
        let flags = input.try_get_u8().ok()?;
        let end = match flags & 1 {
            0 if end.is_empty() => None,
            1 => Some(end),
            _ => return None,
        };
        Some(Self { space, start, end, generation, state: *RangeState::ALL.get(usize::from(flags >> 1))? })
    }
}
