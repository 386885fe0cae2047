//! State shared between threads: the host, the handles of its groups, and the mailboxes of its workers.
//!
//! The three refer to each other and form one layer. None of them holds Raft state, which belongs to a single step
//! worker.

pub mod calls;
pub(crate) mod change_stream;
pub mod group;
pub mod host;
pub mod mailbox;
pub mod status;

pub(crate) use group::admin::{AdminRequest, Changed, Replacement, Reply, Timeout, Transferred};
pub(crate) use group::client::{CommandBody, Part, Parts, typed};
pub(crate) use group::log::{Compacted, EntryLimits, LogEntries, LogEntry, LogHold, LogInfo, LogPin, LogRequest};
pub(crate) use group::machine::MachineHandle;
pub(crate) use group::machine_close::{MachineUse, MachineUsers};
pub(crate) use group::queue::{Chunk, Deadlines, Extras, Inbox, ReadChunk};
pub(crate) use group::snapshot::{NotSaved, SaveOutcome, SaveTask, SnapshotOptions, SnapshotOutcome, SnapshotRequest};
pub(crate) use group::verify::{CHECKS_MAX, NotCompared, Verdict};
pub(crate) use group::{GroupParts, GroupShared, reason};
pub(crate) use host::append_queue::{AppendQueue, Position};
pub(crate) use host::append_window::{AppendId, AppendWindow};
pub(crate) use host::budgets::Budgets;
pub(crate) use host::disk_space::{DiskLevel, DiskSpace};
pub(crate) use host::fencing::{PeerFile, PeerStores};
pub(crate) use host::health::Health;
pub(crate) use host::incarnations::{Incarnations, StorePosition};
pub(crate) use host::leadership::{DrainProgress, DrainSurvey, Leadership};
pub(crate) use host::machine_closes::MachineCloses;
pub(crate) use host::memory::LogMemory;
pub(crate) use host::metrics::{Counted, Metrics, Operation, RequestTimes};
pub(crate) use host::peers::{Peer, PeerTable, QuiesceSums, bucket_of, hosts_of};
pub(crate) use host::registry::ReplicaRegistry;
pub(crate) use host::save_permits::{SavePermit, SavePermits, SaveSlot};
pub(crate) use host::send_permits::{Failed, SendPermit, SendPermits, SendTicket};
pub(crate) use host::snapshot_stalls::{HeldPermit, SnapshotStalls};
pub(crate) use host::splits::{SplitOutcome, SplitRunner, SplitTask};
pub(crate) use host::stalls::{StallWatch, Stalled, StalledMachine, Stalls};
pub(crate) use host::transfers::{TransferProgress, Transfers};
pub(crate) use host::{HostCounters, HostShared};
pub(crate) use mailbox::apply::ApplyInbox;
pub(crate) use mailbox::apply_queue::{ApplyQueue, Call, Next, ReplicaKey};
pub(crate) use mailbox::deletion::{LastState, StoppedForDeletion};
pub(crate) use mailbox::step::WorkerInbox;
pub(crate) use mailbox::{ApplyItem, ApplyItems, ApplyTask, Command, InFrame, MachineJob, PeerEvent, Recovery, Waiter};
