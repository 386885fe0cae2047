//! Checks leadership, commit indexes and quiescence after each worker round.

use super::Group;
use longboat_raft::{Core, HostId, Index, LogPos, Role};

impl Group {
    /// Checks a replica whose state machine has applied through `applied`.
    pub(super) fn observe(&mut self, host: HostId, core: &Core, applied: Index) -> Result<(), String> {
        if !self.splits {
            self.history.observe(host, core.replica(), core.membership())?;
        }
        let commit = core.commit();
        if core.role() == Role::Leader {
            self.observe_leader(core)?;
            self.leading.insert(host, core.term());
        } else if let Some(led) = self.leading.remove(&host)
            && core.term_at(commit) == Some(led)
        {
            // The leader may have committed, and then stepped down, within one round.
            let known = self.commits.entry(led).or_default();
            *known = (*known).max(LogPos::new(led, commit));
        }
        let known = self.commits.values().map(|c| c.index).max().unwrap_or_default();
        let known = self.told.values().copied().fold(known, Index::max);
        if commit > known {
            return Err(format!(
                "host {host} has commit index {commit}, but leaders have committed only through {known}"
            ));
        }
        if core.is_quiesced()
            && let Some(durable) = self.shadows.get(&host).map(|s| &s.durable)
            && (durable.hard.commit != commit || durable.last() != core.last() || durable.last().index != commit)
        {
            let what = (durable.hard, durable.last());
            return Err(format!("host {host} is quiesced with commit index {commit}; its durable state is {what:?}"));
        }
        if applied > commit {
            return Err(format!("host {host} has applied {applied}, its commit index is {commit}"));
        }
        Ok(())
    }

    fn observe_leader(&mut self, core: &Core) -> Result<(), String> {
        let (id, term) = (core.replica(), core.term());
        match self.leaders.insert(term, id) {
            None => self.check_complete(core)?,
            Some(known) if known == id => {}
            Some(known) => return Err(format!("two leaders in term {term}: replicas {known} and {id}")),
        }
        let commit = core.commit();
        let told = self.told.range(..term).map(|told| *told.1).max().unwrap_or_default();
        let known = self.commits.values().map(|c| c.index).max().unwrap_or_default().max(told);
        // When a leader is first observed, entries up to the highest known commit index were committed by its
        // predecessors.
        let before = self.commits.get(&term).map_or(known, |c| c.index);
        let own = core.term_at(commit).unwrap_or_default();
        if commit > before && own != term {
            return Err(format!("leader {id} of term {term} commits {commit}, an entry of term {own}, by counting"));
        }
        self.commits.insert(term, LogPos::new(own, commit));
        Ok(())
    }

    /// Checks that a new leader holds every entry committed in earlier terms.
    fn check_complete(&self, core: &Core) -> Result<(), String> {
        let (id, term) = (core.replica(), core.term());
        for pos in self.commits.range(..term).map(|c| c.1) {
            let has = pos.index < core.start().index || core.term_at(pos.index) == Some(pos.term);
            if !has {
                return Err(format!("leader completeness: {id} leads term {term} without the committed {pos:?}"));
            }
        }
        Ok(())
    }
}
