//! `longboat cluster backup`: backs up every group and the catalog.

use crate::Outcome;
use crate::backup::{Limits, report};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(super) struct Backup {
    /// A new or empty directory, or an interrupted or incomplete backup to resume. The host's process writes it.
    /// It may be s3://bucket/prefix, for which that process needs the credentials.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    #[command(flatten)]
    limits: Limits,
}

impl Backup {
    pub(super) fn run(self, host: &super::Session) -> Outcome<bool> {
        let (dir, args) = self.limits.request(host.target(), host.target().backup_location(&self.to)?)?;
        report(&dir, host.request("backup", args)?, self.limits.allow_stale, false, host.is_json())
    }
}
