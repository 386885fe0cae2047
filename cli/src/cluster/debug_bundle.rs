//! `longboat cluster debug-bundle`: writes what all hosts report to one tar archive.

use super::Session;
use crate::text::{cell, note};
use crate::{Outcome, time_within};
use clap::Args;
use serde_json::{Value, json};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The most unhealthy groups that a bundle lists.
const GROUPS_MAX: usize = 10_000;

#[derive(Debug, Args)]
pub(super) struct DebugBundle {
    /// The tar archive to create [default: longboat-debug-TIME.tar]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// How long each host may take to send its files, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
}

impl DebugBundle {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        let path = self.to.unwrap_or_else(|| format!("longboat-debug-{now}.tar").into());
        let failed =
            |error: io::Error| io::Error::new(error.kind(), format!("cannot create {}: {error}", path.display()));
        if path.exists() {
            return Err(failed(io::Error::new(io::ErrorKind::AlreadyExists, "it exists")).into());
        }
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut archive = tar::Builder::new(tempfile::NamedTempFile::new_in(dir).map_err(failed)?);
        let mut add = |name: &str, text: &str| {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now);
            archive.append_data(&mut header, format!("longboat-debug/{name}"), text.as_bytes()).map_err(failed)
        };
        add("health.json", &format!("{:#}\n", host.request("health", json!({}))?))?;
        let (groups, mut listing) = host.request_rows("groups", json!({ "unhealthy": true, "limit": GROUPS_MAX }))?;
        listing["groups"] = groups.into();
        add("unhealthy-groups.json", &format!("{listing:#}\n"))?;

        let (mut rows, _) =
            host.request_rows("debug_bundle", json!({ "timeout_ms": self.timeout.as_millis() as u64 }))?;
        rows.sort_by_key(|row| row["host"].as_u64());
        let (collected, missing): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row["error"].is_null());
        for row in &collected {
            for (name, text) in row["files"].as_object().into_iter().flatten() {
                add(&format!("host-{}/{name}", row["host"]), text.as_str().unwrap_or_default())?;
            }
        }
        let hosts: Vec<&Value> = collected.iter().map(|row| &row["host"]).collect();
        let result = json!({ "file": path.to_string_lossy(), "hosts": hosts, "missing": missing });
        add("bundle.json", &format!("{result:#}\n"))?;
        archive.into_inner().map_err(failed)?.persist_noclobber(&path).map_err(|error| failed(error.error))?;
        host.print(&result, |out| {
            for row in &missing {
                note(format_args!("warning: host {} is missing: {}", row["host"], cell(&row["error"])));
            }
            out.line(format!("wrote {} with {} of {} hosts", path.display(), hosts.len(), hosts.len() + missing.len()))
        })?;
        Ok(true)
    }
}
