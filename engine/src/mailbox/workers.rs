//! The inboxes of all workers of a host.

use crate::mailbox::acks::Acks;
use crate::mailbox::apply::ApplyInbox;
use crate::mailbox::step::WorkerInbox;
use crate::util::Notifier;
use std::sync::Arc;

/// One inbox per step worker and per apply worker. The numbers of workers never change, since they determine each
/// group's workers.
pub struct Mailboxes {
    step: Box<[WorkerInbox]>,
    apply: Box<[ApplyInbox]>,
    /// The acknowledgements to be sent by whichever step worker sends frames next.
    pub(crate) acks: Acks,
}

impl Mailboxes {
    /// Creates an inbox for each notifier.
    pub(crate) fn new(step: &[Arc<Notifier>], apply: &[Arc<Notifier>]) -> Self {
        Self {
            step: step.iter().cloned().map(WorkerInbox::new).collect(),
            apply: apply.iter().cloned().map(ApplyInbox::new).collect(),
            acks: Acks::default(),
        }
    }

    /// The inbox of a step worker.
    pub fn step(&self, worker: usize) -> &WorkerInbox {
        &self.step[worker]
    }

    /// The inbox of an apply worker.
    pub fn apply(&self, worker: usize) -> &ApplyInbox {
        &self.apply[worker]
    }

    /// The inboxes of the step workers.
    pub fn all_step(&self) -> &[WorkerInbox] {
        &self.step
    }

    /// The inboxes of the apply workers.
    pub fn all_apply(&self) -> &[ApplyInbox] {
        &self.apply
    }

    /// How often threads that step or apply were woken. One thread may run several workers.
    pub fn thread_wakes(&self) -> u64 {
        let all = self.step.iter().map(|w| &w.notifier).chain(self.apply.iter().map(|a| &a.notifier));
        let mut distinct: Vec<&Arc<Notifier>> = Vec::new();
        for notifier in all {
            if !distinct.iter().any(|known| Arc::ptr_eq(known, notifier)) {
                distinct.push(notifier);
            }
        }
        distinct.iter().map(|notifier| notifier.wakes()).sum()
    }

    /// Wakes every step worker.
    pub(crate) fn wake_step_workers(&self) {
        self.step.iter().for_each(|worker| worker.notifier.notify());
    }

    /// Closes the step workers' inboxes after their last rounds.
    pub fn close(&self) {
        self.step.iter().for_each(WorkerInbox::close);
    }
}
