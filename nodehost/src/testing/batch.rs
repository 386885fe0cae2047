//! Builds the [`Commands`] that `apply_batch` takes.

use bytes::BytesMut;
use longboat_raft::run::{RUN_ENTRIES_MAX, RUN_PAYLOAD_BYTES_MAX};
use longboat_raft::{EntryKind, Index, Origin, ReplicaId, Run, RunBuilder, Term};
use longboat_rsm::{Codec, CodecError, Commands, Payload};
use std::marker::PhantomData;

/// Commands for a direct call of `apply_batch`. They pass through their [`Codec`], as they would in the log.
///
/// # Examples
/// ```
/// # use longboat::{Index, testing::CommandBatch};
/// let batch = CommandBatch::new([(Index(1), 10u64), (Index(3), 20)])?;
/// // In a test: `machine.apply_batch(&mut batch.commands(), &mut outputs)`
/// assert_eq!(batch.commands().collect::<Vec<_>>(), [(Index(1), 10), (Index(3), 20)]);
/// # Ok::<(), longboat::testing::BatchError>(())
/// ```
#[derive(Debug)]
pub struct CommandBatch<C> {
    run: Run,
    command: PhantomData<fn() -> C>,
}

/// The reason why a `CommandBatch` cannot be created: the given commands and indexes do not form a valid batch of log
/// entries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BatchError {
    /// There are no commands.
    #[error("a batch needs at least one command")]
    Empty,
    /// This index is zero, is 2^63 or more, or does not exceed the previous one.
    #[error("index {0} is invalid; indexes must increase, and be from 1 to 2^63 - 1")]
    Index(Index),
    /// With the command at this index, the batch spans more than 65,536 indexes or holds more than 16 MiB.
    #[error(
        "the batch is too large at index {0}; the limits are {RUN_ENTRIES_MAX} indexes and {RUN_PAYLOAD_BYTES_MAX} bytes"
    )]
    TooLarge(Index),
    /// The command at this index cannot be decoded from its own encoding.
    #[error("index {0}: {1}")]
    Codec(Index, #[source] CodecError),
}

impl<C: Codec> CommandBatch<C> {
    /// Creates a batch from commands and their log indexes, which may have gaps.
    ///
    /// # Errors
    /// Fails if the batch is empty or too large, the indexes do not increase, or a command cannot be decoded.
    pub fn new(commands: impl IntoIterator<Item = (Index, C)>) -> Result<Self, BatchError> {
        let mut commands = commands.into_iter().peekable();
        let first = commands.peek().ok_or(BatchError::Empty)?.0;
        let (mut builder, mut payload, mut last) = (RunBuilder::new(), BytesMut::new(), Index::ZERO);
        for (index, command) in commands {
            if index <= last || index.0 > u64::MAX / 2 {
                return Err(BatchError::Index(index));
            }
            payload.clear();
            command.encode(&mut payload);
            let position = index.0 - first.0;
            if position >= RUN_ENTRIES_MAX as u64 || builder.payload_bytes() + payload.len() > RUN_PAYLOAD_BYTES_MAX {
                return Err(BatchError::TooLarge(index));
            }
            C::decode(Payload::borrowed(&payload)).map_err(|error| BatchError::Codec(index, error))?;
            (builder.count() as u64..position).for_each(|_| builder.push(EntryKind::Empty, 0, &[]));
            builder.push(EntryKind::Command, 0, &payload);
            last = index;
        }
        Ok(Self { run: seal(builder, first), command: PhantomData })
    }

    /// Creates a batch whose commands have consecutive indexes, starting at `first`.
    ///
    /// # Errors
    /// See [`CommandBatch::new`].
    pub fn starting_at(first: Index, commands: impl IntoIterator<Item = C>) -> Result<Self, BatchError> {
        Self::new((first.0..=u64::MAX).map(Index).zip(commands))
    }

    /// Returns the commands. Each call starts again from the first.
    pub fn commands(&self) -> Commands<'_, C> {
        Commands::of_run(&self.run)
    }
}

/// Seals the entries into a run with a placeholder term and origin, for use outside any Raft log.
pub(super) fn seal(mut builder: RunBuilder, first: Index) -> Run {
    builder.seal(Term(1), first, Origin { replica: ReplicaId(1), start: 0 })
}
