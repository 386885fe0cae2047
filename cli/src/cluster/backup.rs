//! `longboat cluster backup`: backs up the groups and the catalog.

use crate::backup::report;
use crate::{Outcome, text, time_within};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

const OLDER_HOST: &str = "the backup cannot be one moment: this host runs release 0.1.4; upgrade it; or accept a \
                          backup that is not one moment, with --allow-inconsistent";

#[derive(Debug, clap::Args)]
pub(super) struct Backup {
    /// A new or empty directory, or an interrupted or incomplete backup to resume. The host's process writes it.
    /// DIR may be s3://bucket/prefix, in which case the host's process needs the credentials.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Back up only these groups. Founding a cluster from such a backup needs --allow-partial [default: all]
    #[arg(long, value_name = "ID,..", value_delimiter = ',')]
    groups: Vec<u64>,
    /// How long each group may take to pass its read barrier, at most 1h.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
    /// How long each group's export may take, at most 7d.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = time_within(1, 604_800_000))]
    export_timeout: Duration,
    /// How long writes may pause for one try at a moment across all groups, at most 1m.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = time_within(1, 60_000))]
    pause_max: Duration,
    /// Pause no writes, and skip unavailable groups. The backup may lack data that moves between groups meanwhile.
    #[arg(long)]
    allow_inconsistent: bool,
    /// Export groups whose read barrier times out, such as those without a quorum. They may lack acknowledged writes.
    /// Implies --allow-inconsistent.
    #[arg(long)]
    allow_stale: bool,
}

impl Backup {
    pub(super) fn run(self, host: &super::Session) -> Outcome<bool> {
        let dir = host.target().backup_location(&self.to)?;
        host.target().data_dir().map_or(Ok(()), |data_dir| check_place(dir.as_ref(), data_dir))?;
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let mut args = json!({
            "dir": dir,
            "timeout_ms": millis(self.timeout),
            "export_timeout_ms": millis(self.export_timeout),
            "allow_stale": self.allow_stale,
        });
        // A host of release 0.1.4 refuses the field.
        if !self.groups.is_empty() {
            args["groups"] = self.groups.into();
        }
        let mut current = args.clone();
        current["allow_inconsistent"] = self.allow_inconsistent.into();
        current["pause_max_ms"] = millis(self.pause_max).into();
        let result = match host.request("backup", current) {
            // A host of release 0.1.4 refuses these fields too, and takes no backup of one moment.
            Err(error) if error.to_string().contains("unknown field `allow_inconsistent`") => {
                if !self.allow_inconsistent && !self.allow_stale {
                    return Err(OLDER_HOST.into());
                }
                host.request("backup", args)?
            }
            result => result?,
        };
        report(dir.as_ref(), result, self.allow_stale, host.is_json())
    }
}

/// Refuses a backup directory that the host would delete, and warns of any other inside its data directory.
fn check_place(dir: &Path, data_dir: &Path) -> Outcome<()> {
    let is_in = |outer: &Path| std::path::absolute(outer).is_ok_and(|outer| dir.starts_with(outer));
    if let Some(own) = ["exports", "snapshots"].map(|name| data_dir.join(name)).iter().find(|own| is_in(own)) {
        return Err(format!("the host deletes what it does not need in {own:?}; use another directory").into());
    } else if is_in(data_dir) {
        text::note("warning: the backup is inside the data directory, and would be lost with it; move it away");
    }
    Ok(())
}
