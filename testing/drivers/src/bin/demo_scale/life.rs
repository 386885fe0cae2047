//! The stages that a cluster goes through up to its backup, and the checks after each.

use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::ranges::{self, Range};
use crate::rows::{self, Rows};
use crate::workload::{Record, Workload};
use crate::{Options, backup};
use longboat_drivers::writes::{self, Acknowledged};
use longboat_drivers::{Result, registers};

/// The hosts that create the groups, and those that come later.
pub(crate) const FOUNDERS: [u64; 3] = [1, 2, 3];
pub(crate) const NEWCOMERS: [u64; 3] = [JOINERS[0], JOINERS[1], REPLACEMENT];
const JOINERS: [u64; 2] = [4, 5];
/// The host that is decommissioned.
const DECOMMISSIONED: u64 = 3;
/// The host that is killed for good, and the one that takes its replicas.
const DEAD: u64 = 5;
const REPLACEMENT: u64 = 6;
/// The prefix of the rows that are deleted later. No client writes there, since a busy range does not merge by itself.
const TABLE: &str = "table/";
/// One in this many rows of the table is kept, so that merges have rows to move.
const KEPT_ONE_IN: usize = 32;
/// The number of merges of ranges that the clients use.
const BUSY_MERGES: usize = 4;

/// A cluster under load.
struct Life<'a> {
    options: &'a Options,
    cluster: &'a mut Cluster,
    workload: Workload,
    rows: Rows,
    say: &'a dyn Fn(&str),
}

/// Runs all stages on a cluster that has never run. Returns what the clients recorded, and the rows in the backup.
pub(crate) fn run(options: &Options, cluster: &mut Cluster, say: &dyn Fn(&str)) -> Result<(Record, Rows)> {
    cluster.found()?;
    let workload = Workload::start(&cluster.addresses(), options.clients)?;
    let mut life = Life { options, cluster, workload, rows: Rows::default(), say };
    for stage in [Life::fill, Life::spread, Life::decommission, Life::restart, Life::replace, Life::shrink] {
        stage(&mut life)?;
        life.end_stage()?;
    }
    let backed_up = life.rows.clone();
    life = life.back_up()?;
    life.end_stage()?;
    Ok((life.finish()?, backed_up))
}

/// Checks that each key has one owner, and reads `written` and `rows` back.
pub(crate) fn check_ranges(cluster: &Cluster, written: &[Acknowledged], rows: &Rows) -> Result<String> {
    let (ranges, addresses) = (ranges::list(cluster)?.len(), cluster.addresses());
    let lost = writes::count_lost(written, &addresses)?;
    if lost > 0 {
        return Err(format!("{lost} acknowledged writes were lost").into());
    }
    let keys = writes::count(written) + rows.check(&addresses)? as u64;
    Ok(format!("each key has one owner among {ranges} ranges; {keys} keys read back, none lost"))
}

impl Life<'_> {
    fn end_stage(&mut self) -> Result {
        self.workload.clients.await_progress(self.cluster, self.options.requests())?;
        let written = self.workload.renew_writers(&self.cluster.addresses())?;
        (self.say)(&format!("  {}", check_ranges(self.cluster, written, &self.rows)?));
        Ok(())
    }

    fn groups(&self) -> usize {
        self.options.groups.into()
    }

    /// Writes rows until the first range has split into many.
    fn fill(&mut self) -> Result {
        (self.say)("3 hosts serve the range store; clients are running");
        // These rows lie between the register keys, so that the registers end up in different ranges.
        let between =
            (0..self.groups() * rows::PER_RANGE).map(|n| format!("{}/{n}", registers::key(n % registers::KEYS)));
        let keys: Vec<_> = between.chain(self.table()).collect();
        self.rows.write(&keys, &self.cluster.addresses())?;
        // A range may exceed its limit by an eighth.
        let expected = keys.len() / rows::PER_RANGE * 8 / 9;
        let count = ranges::wait(self.cluster, "the ranges to split", |ranges| match ranges.len() {
            count if count >= expected => Ok(count),
            count => Err(format!("there are {count} instead of {expected}").into()),
        })?;
        (self.say)(&format!("wrote {} large rows; one range split to {count} by itself", keys.len()));
        Ok(())
    }

    /// The table's keys, which fill several ranges even in the smallest run.
    fn table(&self) -> impl Iterator<Item = String> + use<> {
        (0..(self.groups() + 4) * rows::PER_RANGE).map(|n| format!("{TABLE}{n:05}"))
    }

    /// The range store turns the controller's balancing on, so new hosts need no command.
    fn spread(&mut self) -> Result {
        self.cluster.start(&JOINERS)?;
        (self.say)("hosts 4 and 5 joined");
        let replicas = ranges::await_spread(self.cluster)?;
        (self.say)(&format!("the controller spread the ranges; replicas by host: {replicas}"));
        Ok(())
    }

    fn decommission(&mut self) -> Result {
        let moves = self.cluster.operate(&format!("decommission {DECOMMISSIONED}"))?;
        self.cluster.remove(DECOMMISSIONED)?;
        let replicas = ranges::await_spread(self.cluster)?;
        (self.say)(&format!("longboat decommission {DECOMMISSIONED}: {moves} moves; replicas by host: {replicas}"));
        Ok(())
    }

    fn restart(&mut self) -> Result {
        let hosts = self.cluster.running();
        self.cluster.kill(&hosts)?;
        self.cluster.start(&hosts)?;
        (self.say)("killed and restarted all hosts");
        Ok(())
    }

    fn replace(&mut self) -> Result {
        let Self { cluster, say, .. } = self;
        cluster.start(&[REPLACEMENT])?;
        cluster.kill(&[DEAD])?;
        cluster.set_policy("--repair-after 2s --balance")?;
        say(&format!(
            "host {REPLACEMENT} joined; killed host {DEAD} for good; longboat cluster set --repair-after 2s --balance"
        ));
        say(&format!("the controller replaced host {DEAD}; replicas by host: {}", ranges::await_spread(cluster)?));
        cluster.set_policy("--repair-after 10m")?;
        cluster.operate(&format!("decommission {DEAD}"))?;
        cluster.await_health()
    }

    /// Deletes most of the table, whose ranges then merge by themselves. The ranges that the clients use merge on
    /// request.
    fn shrink(&mut self) -> Result {
        let addresses = self.cluster.addresses();
        let in_table = |ranges: &[Range]| ranges.iter().filter(|range| range.start.starts_with(TABLE)).count();
        let before = in_table(&ranges::list(self.cluster)?);
        let keys: Vec<_> = self.table().enumerate().filter(|(n, _)| n % KEPT_ONE_IN != 0).map(|(_, key)| key).collect();
        self.rows.delete(&keys, &addresses)?;
        let after = ranges::wait(self.cluster, "the ranges to merge", |ranges| match in_table(ranges) {
            after if after <= before / 2 => Ok(after),
            after => Err(format!("{after} of {before} are left").into()),
        })?;
        (self.say)(&format!("deleted {} rows; their ranges merge, and {after} of {before} are left", keys.len()));

        let mut connection = Connection::new(&addresses);
        let is_busy = |range: &&Range| (0..registers::KEYS).any(|n| range.start.starts_with(&registers::key(n)));
        let ranges = ranges::list(self.cluster)?;
        let busy: Vec<_> = ranges.iter().filter(is_busy).step_by(2).take(BUSY_MERGES).collect();
        for range in &busy {
            connection.call(&format!("MERGE {}", range.start))?;
        }
        (self.say)(&format!("merged {} ranges that the clients are using", busy.len()));
        Ok(())
    }

    fn back_up(mut self) -> Result<Self> {
        let (options, cluster, rows, say) = (self.options, &mut *self.cluster, &mut self.rows, self.say);
        self.workload = self.workload.back_up(&cluster.addresses(), || {
            let count = (usize::from(options.groups) + 4) * rows::PER_RANGE;
            let keys: Vec<_> = (0..count).map(|n| format!("new/{n:05}")).collect();
            let commands = keys.iter().map(|key| rows::set(key)).collect();
            let (summary, unsent) = backup::back_up_during_splits(cluster, commands)?;
            rows.note_written(&keys[unsent..]);
            say(&format!("longboat cluster backup: {summary}"));
            Ok(())
        })?;
        Ok(self)
    }

    fn finish(self) -> Result<Record> {
        let mut record = self.workload.stop()?;
        (self.say)("reading everything back\n");
        let checked = record.check(&self.cluster.addresses());
        println!("{:28} {}\n", "replicas by host", ranges::await_spread(self.cluster)?);
        checked.map(|()| record)
    }
}
