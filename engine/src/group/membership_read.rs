//! Linearizable membership reads.
//!
//! A change takes effect, and is published, when its committed entry is handed to apply. So once the read index is
//! applied, the published membership has every change through that index, and no uncommitted change.

use crate::group::GroupShared;
use crate::group::queue::{Deadlines, ReadChunk};
use longboat_raft::{Index, Membership, Time};
use longboat_rsm::{AnyCompletion, AnyReads, Completion, Pending, RequestError};
use std::any::Any;
use std::sync::{Arc, Weak};

impl GroupShared {
    /// Requests the membership as of a read index.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_reads`]. Also fails on a witness, which gets no read index.
    pub fn enqueue_membership_read(self: &Arc<Self>, deadline: Time) -> Result<Pending<Arc<Membership>>, RequestError> {
        if self.witness {
            return Err(RequestError::LookupFailed("a witness serves no reads; use another replica".to_owned()));
        }
        self.enqueue_extra(|extras| {
            let chunk = extras.membership_reads.get_or_insert_with(|| {
                let reads = MembershipReads { shared: Arc::downgrade(self), count: 0, completion: Completion::new() };
                ReadChunk { reads: Box::new(reads), deadlines: Deadlines::default() }
            });
            let reads: &mut MembershipReads =
                chunk.reads.as_any_mut().downcast_mut().expect("the chunk holds membership reads");
            let slot = reads.count;
            reads.count += 1;
            chunk.deadlines.note(slot, deadline);
            Pending::new(Arc::clone(&reads.completion), slot)
        })
    }
}

#[derive(Debug)]
struct MembershipReads {
    /// Weak, because the replica's queue owns the batch.
    shared: Weak<GroupShared>,
    count: u32,
    completion: Arc<Completion<Arc<Membership>>>,
}

impl AnyReads for MembershipReads {
    fn len(&self) -> usize {
        self.count as usize
    }

    fn fail(&self, error: &RequestError) {
        self.completion.fail(0, self.count, error);
    }

    fn results(&self) -> Arc<dyn AnyCompletion> {
        Arc::clone(&self.completion) as Arc<dyn AnyCompletion>
    }

    fn answer_applied(&mut self, _applied: Index) -> bool {
        let membership = self.shared.upgrade().map(|shared| shared.membership());
        self.completion.complete(0, (0..self.count).map(|_| membership.clone().ok_or(RequestError::Stopped)));
        true
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }
}
