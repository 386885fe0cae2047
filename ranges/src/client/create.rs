//! The calls that create ranges: the first range of a key space, and the ranges for keys that have lost their owner.

use super::Ranges;
use super::call::Call;
use super::delegate::Task;
use crate::model::machine::RangeMachine;
use longboat::HostId;

impl<M: RangeMachine> Ranges<M> {
    /// Creates the key space as one range, with a replica on each of `hosts`. Later ranges have the same number of
    /// replicas.
    ///
    /// If the key space exists, the call succeeds without a change. So several hosts may make the call, and may repeat
    /// it. To create the key space, the call needs an answer from `hosts` and from all other known hosts. The call
    /// fails if all ranges of the key space were deleted or lost, or if the key space exists with a different
    /// `RangeMachine`.
    ///
    /// The call is safe at every start of a host. It times out if the cluster has not been founded yet. The call founds
    /// the cluster itself only on a host that has no peers and listens on loopback, and on hosts that are not
    /// [strict](longboat::ClusterOptions::strict).
    pub fn create(&self, hosts: impl IntoIterator<Item = HostId>) -> Call<()> {
        self.administer(Task::Create(Vec::from_iter(hosts)))
    }

    /// Accepts the loss of the rows in lost ranges, and replaces those ranges so that every key has an owner again.
    /// First restore whatever a backup has. Never call this during a restore, or as a matter of routine.
    /// `longboat cluster fill-gaps` does the same.
    ///
    /// A *gap* is a span of keys that no range owns. A range that was merged into its neighbour may not have been
    /// deleted yet. If such a range begins in a gap, it serves its keys again, with the rows that it had at the merge.
    /// The other keys of a gap get an empty range on `hosts`, which begins at a fixed boundary. Existing ranges keep
    /// their keys, and each needs a quorum. If a recovery has reported a group as gone, delete that group first. After
    /// an error, repeat the call. When the call has succeeded, remove the watches of the affected keys and create them
    /// again.
    ///
    /// The new range should have as many voters as the other ranges, up to three. The call is refused if `hosts` would
    /// give it fewer voters although enough hosts are reachable.
    pub fn fill_gaps(&self, hosts: impl IntoIterator<Item = HostId>) -> Call<()> {
        self.administer(Task::FillGaps(Vec::from_iter(hosts)))
    }
}
