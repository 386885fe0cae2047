//! The commands that change a range's state, and their conditions. `testing/sim/src/model/merge.rs` specifies and
//! checks them.
//!
//! Invariant: a step whose condition fails changes nothing, so any step may be delayed or repeated.

use crate::model::codec::Blob;
use crate::model::descriptor::{Descriptor, Merge, State, Version};
use crate::model::span::Span;
use serde::{Deserialize, Serialize};

/// The maximum size of the keys and values in a merged range. Replicas use this limit when they apply a merge, so it
/// must never change.
pub const MERGE_BYTES_MAX: u64 = 2 << 20;

/// Logs keep these steps, so new variants go at the end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    Reserve(Merge),
    Freeze(Merge),
    /// Commits the merge, and carries the source's rows.
    Commit(Merge, Vec<(Blob, Blob)>),
    Abort(Merge),
    Retire(Merge),
    Thaw(Merge),
    FinishCommit(Merge),
    FinishAbort(Merge),
    /// Applies the verdict, but only if the range still has this version.
    Obey(Version, Verdict),
}

/// What becomes of a range that does not serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    /// The target of the range's merge has forgotten the merge.
    Doubt,
    /// Equivalent to `ResumeAbove(0)`.
    Resume,
    /// The range gives up ownership of its keys from this key on.
    Yield(Vec<u8>),
    Revive,
    Seal,
    /// The range serves again, with a tenure above this value.
    ResumeAbove(u64),
    /// The target of the range's merge is lost, and may have had newer rows for the range's keys.
    Retire,
}

impl Descriptor {
    /// The descriptor after `step`, unless its condition fails.
    pub(crate) fn after(&self, step: &Step) -> Option<Self> {
        let (mut next, version) = (self.clone(), self.version());
        next.standing.state = match (step, self.state()) {
            (Step::Reserve(merge), State::Serving) if merge.target_version == version => {
                State::Reserved(merge.clone().into())
            }
            (Step::Freeze(merge), State::Serving) if merge.source_version == version => {
                State::Frozen(merge.clone().into())
            }
            (Step::Commit(merge, _), State::Reserved(own)) if **own == *merge => {
                let source = &merge.source_span;
                next.span = Span::new(self.span.start().to_vec(), source.end().map(<[u8]>::to_vec));
                next.standing.annex = Some((source.start().to_vec(), merge.source_tenure + 1));
                next.generation = self.generation.max(merge.source_version.generation + 1);
                State::Committed(own.clone())
            }
            (Step::Abort(merge), State::Reserved(own)) if **own == *merge => State::Aborted(own.clone()),
            (Step::Retire(merge), State::Frozen(own)) if **own == *merge => next.retire(merge.target_version),
            (Step::Thaw(merge), State::Frozen(own)) if **own == *merge => next.resume(0),
            // The source is not frozen yet. Raising its generation makes a delayed `Freeze` fail its version check.
            (Step::Thaw(merge), State::Serving) if merge.source_version == version => State::Serving,
            (Step::FinishCommit(merge), State::Committed(own)) | (Step::FinishAbort(merge), State::Aborted(own))
                if **own == *merge =>
            {
                next.join_annex();
                State::Serving
            }
            (Step::Obey(checked, verdict), _) if *checked == version => next.obey(verdict)?,
            _ => return None,
        };
        next.generation += 1;
        Some(next)
    }

    fn obey(&mut self, verdict: &Verdict) -> Option<State> {
        Some(match (verdict, self.state()) {
            (Verdict::Doubt, State::Frozen(_)) => State::Checking,
            (Verdict::Revive, State::Retired | State::Superseded) => {
                self.note_revival();
                State::Checking
            }
            (Verdict::Resume, State::Checking) => self.resume(0),
            (Verdict::ResumeAbove(tenure), State::Checking) => self.resume(*tenure),
            (Verdict::Retire, State::Frozen(merge)) => {
                let target = merge.target_version;
                self.retire(target)
            }
            (Verdict::Yield(key), State::Checking | State::Retired) if key == self.span.start() => State::Superseded,
            (Verdict::Yield(key), State::Checking) => {
                self.span = self.span.before(key);
                self.standing.annex.take_if(|(start, _)| *start >= *key);
                State::Checking
            }
            (Verdict::Seal, State::Retired | State::Superseded) => State::Sealed,
            _ => return None,
        })
    }

    /// The generation becomes the same as after Commit. So a left neighbour that has had these keys and given them up
    /// has a higher generation.
    fn retire(&mut self, target: Version) -> State {
        self.generation = self.generation.max(target.generation + 1);
        State::Retired
    }

    /// The new tenure also exceeds the tenure of any Commit that has lost and that a recovery might still replay.
    fn resume(&mut self, above: u64) -> State {
        self.join_annex();
        self.standing.tenure = self.standing.tenure.max(above) + 2;
        State::Serving
    }

    fn join_annex(&mut self) {
        let annexed = self.standing.annex.take().map_or(0, |(_, tenure)| tenure);
        self.standing.tenure = self.standing.tenure.max(annexed);
    }

    pub(crate) fn highest_tenure(&self) -> u64 {
        self.standing.annex.as_ref().map_or(0, |(_, tenure)| *tenure).max(self.standing.tenure)
    }

    pub(crate) fn tenure_of(&self, key: &[u8]) -> u64 {
        let annex = self.standing.annex.as_ref().filter(|(start, _)| key >= &start[..]);
        annex.map_or(self.standing.tenure, |(_, tenure)| *tenure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::codec::encode;
    use longboat::GroupEpoch;

    #[test]
    fn verdicts_are_read_and_written_unchanged() {
        let version = Version { epoch: GroupEpoch(2), generation: 3 };
        for (verdict, tail) in [
            (Verdict::Doubt, vec![0]),
            (Verdict::Resume, vec![1]),
            (Verdict::Yield(b"m".to_vec()), vec![2, 1, b'm']),
            (Verdict::Revive, vec![3]),
            (Verdict::Seal, vec![4]),
            (Verdict::ResumeAbove(9), vec![5, 9]),
            (Verdict::Retire, vec![6]),
        ] {
            let entry = [vec![8, 2, 3], tail].concat();
            let read: Step = postcard::from_bytes(&entry).expect("decodes");
            assert!(matches!(read, Step::Obey(at, own) if at == version && own == verdict), "{verdict:?}");
            assert_eq!(encode(&Step::Obey(version, verdict)), entry);
        }
    }
}
