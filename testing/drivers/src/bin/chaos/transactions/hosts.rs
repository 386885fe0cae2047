//! The processes of `longboat serve`, and their faults.

use super::KEY_SPACE;
use crate::mesh::Mesh;
use longboat::driven::Rng;
use longboat_drivers::programs::{longboat, sibling};
use longboat_drivers::{Result, retry};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use testkit::process::{Process, check_log, tied};

pub(super) const HOSTS: usize = 3;

pub(super) struct Hosts {
    dir: PathBuf,
    processes: BTreeMap<usize, Process>,
    mesh: Mesh,
}

impl Hosts {
    pub(super) fn start(dir: &Path) -> Result<Self> {
        let tables = format!("[ranges]\nkey_spaces = ['{KEY_SPACE}']\nmerge_delay_ms = 1000\n");
        let mut hosts = Self { dir: dir.into(), processes: BTreeMap::new(), mesh: Mesh::start(dir, HOSTS, &tables)? };
        (0..HOSTS).try_for_each(|host| hosts.start_host(host))?;
        retry("the founding", || longboat(dir, "cluster init --new --data-dir host-1"))?;
        Ok(hosts)
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.mesh.endpoints.iter().map(|proxy| proxy.address().to_string()).collect()
    }

    /// Injects one fault, ends it, and returns its name.
    pub(super) fn fault(&mut self, rng: &mut Rng) -> Result<&'static str> {
        let host = rng.below(HOSTS as u64) as usize;
        let lasts = Duration::from_millis(rng.between(200, 4_000));
        match rng.below(9) {
            0 => {
                (0..HOSTS).try_for_each(|host| self.kill(host))?;
                (0..HOSTS).try_for_each(|host| self.start_host(host))?;
                Ok("all hosts killed")
            }
            1 | 2 => {
                self.kill(host)?;
                std::thread::sleep(lasts);
                self.start_host(host)?;
                Ok("host killed")
            }
            3 | 4 => {
                let process = self.processes.get_mut(&host).expect("all hosts run between faults");
                process.signal(Signal::STOP)?;
                std::thread::sleep(lasts);
                process.signal(Signal::CONT)?;
                Ok("host paused")
            }
            8 => {
                self.mesh.endpoints.iter().for_each(|proxy| proxy.cut());
                Ok("client connections cut")
            }
            kind => {
                self.mesh.isolate(host, (kind != 7, kind != 5));
                std::thread::sleep(lasts);
                self.mesh.isolate(host, (false, false));
                Ok("host isolated")
            }
        }
    }

    /// Ends the hosts. Fails if a host has ended by itself, or has logged an error.
    pub(super) fn check(mut self) -> Result {
        (0..HOSTS).try_for_each(|host| check_log(&self.log(host)))?;
        (0..HOSTS).try_for_each(|host| self.kill(host))
    }

    fn start_host(&mut self, host: usize) -> Result {
        let log = File::options().create(true).append(true).open(self.log(host))?;
        let mut command = tied(sibling("longboat")?);
        command.args(["serve", "--config", &format!("host-{}.toml", host + 1)]).current_dir(&self.dir);
        command.env("NO_COLOR", "1").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.processes.insert(host, Process(command.spawn()?));
        Ok(())
    }

    fn kill(&mut self, host: usize) -> Result {
        let process = self.processes.remove(&host).expect("all hosts run between faults");
        process.kill().map_err(|error| format!("host {}: {error}", host + 1).into())
    }

    fn log(&self, host: usize) -> PathBuf {
        self.dir.join(format!("host-{}.log", host + 1))
    }
}
