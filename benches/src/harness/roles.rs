//! The CPU time of this process by kind of thread, from `/proc/self/task`.

use serde::Serialize;
use std::collections::BTreeMap;

/// The CPU time of each thread so far, by thread ID.
#[derive(Clone, Debug)]
pub struct ThreadTimes(BTreeMap<u64, ThreadTime>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct ThreadTime {
    host: Option<u32>,
    role: String,
    user_ticks: u64,
    system_ticks: u64,
}

/// What the threads of one role used in an interval, on all hosts together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct RoleUse {
    /// The number of threads.
    pub threads: u32,
    /// CPU time over elapsed time.
    pub cores: f64,
    /// The part of `cores` that was spent in the kernel.
    pub system_cores: f64,
    /// The part of `cores` that the busiest thread used. A thread saturates at 1.
    pub busiest_cores: f64,
    /// CPU time per completed operation, in microseconds.
    pub cpu_us_per_op: f64,
}

impl ThreadTimes {
    /// Reads the times of all threads. A thread that ends during the read is left out.
    pub fn read() -> Self {
        let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        Self(tasks.filter_map(|task| parse(&std::fs::read_to_string(task.path().join("stat")).ok()?)).collect())
    }

    /// The times of one host's threads.
    pub fn of_host(&self, host: u32) -> Self {
        Self(self.0.iter().filter(|(_, time)| time.host == Some(host)).map(|(id, time)| (*id, time.clone())).collect())
    }

    /// The CPU use since the sample `earlier`. In between, `elapsed_s` seconds have passed and `operations` have
    /// completed.
    pub fn since(&self, earlier: &Self, elapsed_s: f64, operations: u64) -> BTreeMap<String, RoleUse> {
        let cores = |ticks: u64| ticks as f64 / rustix::param::clock_ticks_per_second() as f64 / elapsed_s;
        let mut roles = BTreeMap::<String, RoleUse>::new();
        for (id, now) in &self.0 {
            let (user, system) = earlier.0.get(id).map_or((0, 0), |then| (then.user_ticks, then.system_ticks));
            let system = cores(now.system_ticks.saturating_sub(system));
            let total = cores(now.user_ticks.saturating_sub(user)) + system;
            let role = roles.entry(now.role.clone()).or_default();
            role.threads += 1;
            role.cores += total;
            role.system_cores += system;
            role.busiest_cores = role.busiest_cores.max(total);
            role.cpu_us_per_op += if operations == 0 { 0.0 } else { total * elapsed_s * 1e6 / operations as f64 };
        }
        roles
    }
}

/// Parses a line of `stat`, see proc_pid_stat(5): the name is in parentheses, and the times are fields 14 and 15.
fn parse(stat: &str) -> Option<(u64, ThreadTime)> {
    let (id, rest) = stat.split_once(" (")?;
    let (name, rest) = rest.rsplit_once(") ")?;
    let mut times = rest.split(' ').skip(11).map(|field| field.parse().ok());
    let host = name.strip_prefix("lb").and_then(|rest| rest.split_once('-')?.0.parse().ok());
    let time =
        ThreadTime { host, role: role(name).to_owned(), user_ticks: times.next()??, system_ticks: times.next()?? };
    Some((id.parse().ok()?, time))
}

/// A host names its threads `lbHOST-ROLE`, with a number if there are several.
fn role(thread: &str) -> &str {
    let name = thread.strip_prefix("lb").and_then(|rest| rest.split_once('-')).map_or(thread, |(_, name)| name);
    match name.split(|c: char| !c.is_ascii_alphabetic()).next().unwrap_or(name) {
        "keep" => "housekeeping",
        "snap" => "snapshot",
        "slow" => "relay",
        "longboat" => "main",
        role => role,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_of_all_hosts_share_a_role() {
        let names = ["lb1-core", "lb25-step3", "lb2-keep-1", "rocksdb:low", "clients", "slow-link", "longboat-bench"];
        assert_eq!(names.map(role), ["core", "step", "housekeeping", "rocksdb", "clients", "relay", "main"]);
    }

    #[test]
    fn role_sums_the_cpu_time_of_its_threads() {
        let second = rustix::param::clock_ticks_per_second();
        let thread = |id, user_s: u64, system_s: u64| {
            let stat =
                format!("{id} (lb{id}-log) S 1 2 3 0 -1 64 9 0 0 0 {} {} 0 0", user_s * second, system_s * second);
            parse(&stat).expect("a valid line")
        };
        let earlier = ThreadTimes([thread(1, 5, 5)].into());
        let roles = ThreadTimes([thread(1, 6, 7), thread(2, 1, 0)].into()).since(&earlier, 4.0, 1_000_000);
        let log = RoleUse { threads: 2, cores: 1.0, system_cores: 0.5, busiest_cores: 0.75, cpu_us_per_op: 4.0 };
        assert_eq!(roles, [("log".to_owned(), log)].into());
    }
}
