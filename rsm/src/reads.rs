//! Batches of queries for a state machine.

use crate::completion::{AnyCompletion, Completion, Pending};
use crate::error::RequestError;
use crate::machine::Machine;
use crate::measure::Measured;
use crate::slice::TimeSlice;
use longboat_raft::Index;
use smallvec::SmallVec;
use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// Extracts the message from a panic payload.
pub fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|s| (*s).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "panic".to_owned())
}

/// Queries of one group that are answered at one applied index.
pub struct Reads<S: Machine> {
    /// The unanswered queries.
    queries: VecDeque<S::Query>,
    answered: usize,
    delivers_singly: bool,
    completion: Arc<Completion<S::Answer>>,
}

impl<S: Machine> Reads<S> {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::measured(None)
    }

    /// Creates an empty batch that may count in the host's metrics.
    pub fn measured(measured: Option<Measured>) -> Self {
        Self {
            queries: VecDeque::new(),
            answered: 0,
            delivers_singly: false,
            completion: Completion::measured(measured),
        }
    }

    /// Adds a query.
    pub fn add(&mut self, query: S::Query) -> Pending<S::Answer> {
        let slot = self.len() as u32;
        self.queries.push_back(query);
        Pending::new(Arc::clone(&self.completion), slot)
    }

    /// Adds many queries; returns the completion and the number of the first slot.
    pub fn add_many(&mut self, queries: impl IntoIterator<Item = S::Query>) -> (Arc<Completion<S::Answer>>, u32) {
        let first = self.len() as u32;
        self.queries.extend(queries);
        (Arc::clone(&self.completion), first)
    }

    /// Delivers each answer before the next lookup begins, so that an answered query cannot time out behind a slow
    /// lookup.
    pub fn deliver_singly(&mut self) {
        self.delivers_singly = true;
    }

    /// Resolves queries by calling `answer` until `slice` ends, and skips queries that have timed out. Returns the
    /// batch if any queries are left.
    pub(crate) fn answer(
        mut batch: Box<dyn AnyReads>,
        mut slice: TimeSlice<'_>,
        mut answer: impl FnMut(S::Query) -> Result<S::Answer, RequestError>,
    ) -> Option<Box<dyn AnyReads>> {
        let reads: &mut Self =
            batch.as_any_mut().downcast_mut().expect("a group's reads are made by its own typed handle");
        // A panic fails only the query that caused it.
        let mut one = |query| {
            let answered = std::panic::catch_unwind(AssertUnwindSafe(|| answer(query)));
            answered.unwrap_or_else(|panic| Err(RequestError::LookupFailed(panic_text(&*panic))))
        };
        if reads.queries.len() > 1 {
            slice.start();
        }
        // Errors are delivered separately, because a `Result` is several times as large as most answers.
        let mut answers = SmallVec::<_, 1>::with_capacity(reads.queries.len());
        while !reads.queries.is_empty() && slice.admit() {
            let query = reads.queries.pop_front().expect("the queue is not empty");
            if !reads.completion.begin((reads.answered + answers.len()) as u32) {
                reads.deliver(answers.drain(..).map(Ok));
                reads.answered += 1;
                continue;
            }
            match one(query) {
                Ok(answer) if !reads.delivers_singly => answers.push(answer),
                result => {
                    reads.deliver(answers.drain(..).map(Ok));
                    reads.deliver(std::iter::once(result));
                }
            }
        }
        reads.deliver(answers.drain(..).map(Ok));
        (!reads.queries.is_empty()).then_some(batch)
    }

    /// Resolves the next unanswered slots.
    fn deliver(&mut self, results: impl ExactSizeIterator<Item = Result<S::Answer, RequestError>>) {
        let first = self.answered as u32;
        self.answered += results.len();
        self.completion.complete(first, results);
    }
}

impl<S: Machine> Default for Reads<S> {
    fn default() -> Self {
        Self::new()
    }
}

impl<S: Machine> fmt::Debug for Reads<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reads").field("queries", &self.queries.len()).finish()
    }
}

/// A type-erased batch of queries.
pub trait AnyReads: Send + fmt::Debug {
    /// The number of queries.
    fn len(&self) -> usize;

    /// Whether there are no queries.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Resolves all queries with an error.
    fn fail(&self, error: &RequestError);

    /// The completion that receives the answers, starting at slot 0.
    fn results(&self) -> Arc<dyn AnyCompletion>;

    /// The timing record of the queries, if they count in the host's metrics.
    fn measurement(&self) -> Option<&Measured> {
        None
    }

    /// Resolves the batch if it needs only the applied index. Returns `false` if it needs the state machine.
    fn answer_applied(&mut self, _applied: Index) -> bool {
        false
    }

    /// Upcasts to [`Any`], for downcasting to the concrete type.
    fn as_any_mut(&mut self) -> &mut dyn Any;
}

/// Requests that only wait for the state machine to reach an applied index.
#[derive(Debug)]
pub struct IndexReads {
    count: u32,
    completion: Arc<Completion<Index>>,
}

impl IndexReads {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::measured(None)
    }

    /// Creates an empty batch that may count in the host's metrics.
    pub fn measured(measured: Option<Measured>) -> Self {
        Self { count: 0, completion: Completion::measured(measured) }
    }

    /// Adds a request and returns its slot and pending result.
    pub fn add(&mut self) -> (u32, Pending<Index>) {
        let slot = self.count;
        self.count += 1;
        (slot, Pending::new(Arc::clone(&self.completion), slot))
    }
}

impl Default for IndexReads {
    fn default() -> Self {
        Self::new()
    }
}

impl AnyReads for IndexReads {
    fn len(&self) -> usize {
        self.count as usize
    }

    fn fail(&self, error: &RequestError) {
        self.completion.fail(0, self.count, error);
    }

    fn results(&self) -> Arc<dyn AnyCompletion> {
        Arc::clone(&self.completion) as Arc<dyn AnyCompletion>
    }

    fn measurement(&self) -> Option<&Measured> {
        self.completion.measurement()
    }

    fn answer_applied(&mut self, applied: Index) -> bool {
        self.completion.complete(0, (0..self.count).map(|_| Ok(applied)));
        true
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }
}

impl<S: Machine> AnyReads for Reads<S> {
    fn len(&self) -> usize {
        self.answered + self.queries.len()
    }

    fn measurement(&self) -> Option<&Measured> {
        self.completion.measurement()
    }

    fn fail(&self, error: &RequestError) {
        self.completion.fail(0, self.len() as u32, error);
    }

    fn results(&self) -> Arc<dyn AnyCompletion> {
        Arc::clone(&self.completion) as Arc<dyn AnyCompletion>
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::echo::Echo;

    #[test]
    fn answers_and_errors_of_one_batch_reach_their_own_queries() {
        let answer =
            |n: u64| if [0, 3, 4, 7].contains(&n) { Err(RequestError::LookupFailed(n.to_string())) } else { Ok(n) };
        let mut reads = Reads::<Echo>::new();
        let pending: Vec<_> = (0..8).map(|n| reads.add(n)).collect();
        assert!(Reads::<Echo>::answer(Box::new(reads), TimeSlice::UNLIMITED, answer).is_none());
        assert!(pending.into_iter().map(Pending::wait).eq((0..8).map(answer)));
    }
}
