//! Dispatches the commands in a step worker's mailbox. A command for an unloaded replica is dropped, which fails its
//! request.

use crate::group::GroupShared;
use crate::log::pipeline::AfterDurable;
use crate::mailbox::Command;
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::step::StepWorker;
use crate::step::teardown::write_tombstone;
use longboat_raft::{Body, Time};
use longboat_rsm::RequestError;
use std::sync::Arc;

impl StepWorker {
    pub(super) fn run_command(&mut self, now: Time, command: Command) {
        match command {
            Command::Start => self.start(now, self.arrivals.try_recv().expect("a replica is sent before its command")),
            Command::Seat(shared, snapshot) => self.with_slot(&shared, |w, slot| w.seat(slot, snapshot.map(|it| *it))),
            Command::RefuseSeat(shared, reason) => self.with_slot(&shared, |w, slot| w.refuse_seat(now, slot, reason)),
            Command::Stop(shared) => self.with_slot(&shared, |w, slot| {
                w.stop(now, slot, &RequestError::Stopped, &RequestError::OutcomeUnknown);
            }),
            Command::StopDeleted { shared, may_defer, mut reply } => self.with_slot(&shared, |w, slot| {
                let state = w.table.replica(slot).state_for_deletion(may_defer);
                if state.is_some() {
                    shared.begin_stopping();
                    w.stop(now, slot, &RequestError::Stopped, &RequestError::OutcomeUnknown);
                }
                reply.resolve(state.ok_or(RequestError::Busy));
            }),
            Command::RemoveData(group, reply) => self.teardown.remove_data(&mut self.cx, group, reply),
            Command::Tombstone(group, replica, reply) => write_tombstone(&mut self.cx, group, replica, reply),
            Command::Survey(mut reply) => reply.resolve(Ok(self.survey())),
            Command::Request(shared, request) => {
                self.with_replica(&shared, |replica, cx| replica.admin_request(cx, now, request));
                shared.admin_request_dequeued();
            }
            Command::Status(shared, reply) => self.report_status(now, &shared, reply),
            Command::Summarize(first_slot, reply) => self.summarize(first_slot, reply),
            Command::Pin(shared, reply) => {
                self.with_replica(&shared, |replica, cx| cx.defer(replica.at(), Deferred::Pin(reply)))
            }
            Command::CapturePin(shared, pin) => self.with_replica(&shared, |replica, cx| replica.capture_pin(cx, pin)),
            Command::SavePermitted(shared, request) => {
                self.with_replica(&shared, |replica, cx| cx.defer(replica.at(), Deferred::Request(*request)))
            }
            Command::SnapshotSaved(shared, outcome) => match self.table.slot_of(&shared) {
                Some(_) => self.with_replica(&shared, |replica, cx| {
                    cx.defer(replica.at(), Deferred::Saved(Arc::clone(&replica.shared), outcome));
                }),
                None => self.cx.io.stray_save(&shared, &outcome),
            },
            Command::SnapshotSynced(shared, index, result) => self.with_replica(&shared, |replica, cx| match *result {
                Ok(()) => cx.defer(replica.at(), Deferred::Synced(index)),
                Err(error) => replica.sync_failed(&cx.io, index, &error),
            }),
            Command::SnapshotDamaged(shared, index) => {
                self.with_replica(&shared, |replica, cx| replica.snapshot_corrupt(cx, index))
            }
            Command::SnapshotSent { shared, to, number, ok } => {
                self.with_replica(&shared, |replica, _| replica.snapshot_sent(to, number, ok))
            }
            Command::Deliver { shared, history, from, message } => match (self.table.slot_of(&shared), &message.body) {
                (None, Body::Snapshot(meta)) => self.cx.io.stray(&shared, meta.pos.index),
                _ => self.with_slot(&shared, |w, slot| w.deliver_snapshot(now, slot, history, from, *message)),
            },
            Command::Recovered(shared, index, how) => {
                self.with_replica(&shared, |replica, cx| replica.recovery_ended(cx, index, how))
            }
            Command::SplitApplied(shared, index, outcome) => {
                self.with_replica(&shared, |replica, _| replica.split_applied(index, *outcome))
            }
            Command::Campaign(shared, term) => {
                self.with_replica(&shared, |replica, _| replica.campaign_as_child(now, term))
            }
            Command::Barrier(durable) => self.cx.pipeline.after_durable(AfterDurable::Barrier(durable)),
            Command::StorageClosed(shared) => self.teardown.storage_closed(&mut self.cx, &shared),
            Command::RefuseStopWaiters(group) => self.teardown.refuse_if_stalled(&self.host, group),
            Command::MachineStalled(shared, stalled) => {
                self.with_replica(&shared, |replica, _| replica.core.set_machine_stalled(now, stalled))
            }
            Command::Peer(news) => self.on_peer_event(now, news),
            Command::Fetched { shared, ticket, lo, runs } => {
                self.with_slot(&shared, |w, slot| w.fetched(slot, ticket, lo, runs))
            }
        }
    }

    fn with_slot(&mut self, shared: &Arc<GroupShared>, act: impl FnOnce(&mut Self, u32)) {
        if let Some(slot) = self.table.slot_of(shared) {
            self.guarded(slot, |w| act(w, slot));
            self.table.activate(slot);
        }
    }

    fn with_replica(&mut self, shared: &Arc<GroupShared>, act: impl FnOnce(&mut Replica, &mut StepContext)) {
        self.with_slot(shared, |w, slot| act(w.table.replica(slot), &mut w.cx));
    }
}
