//! Warnings from a host that serves normally but expects trouble: the host could not start again, or will soon be
//! refused.

use super::finding::{Finding, FindingKind};
use crate::rpc;
use crate::stream::Backlogs;
use crate::survey::Survey;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A host's warning about itself. Of two warnings of one kind, the more urgent sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HostWarning {
    /// The TLS files on the host's disk do not load, for this reason.
    TlsFiles(String),
    /// The host's certificate expired at this time.
    CertificateExpired(String),
    /// The host's certificate expires soon, at this time.
    CertificateExpiring(String),
    /// This part of the host's store is missing.
    FilesMissing(String),
    /// A check of the host's files has not finished in time.
    Unchecked,
    /// The host's range store in this directory has returned this error.
    RangesCorrupt(String, String),
    /// The snapshot from which this group would restart gives this error.
    SnapshotCorrupt(GroupId, String),
    /// The changes that the host keeps for cursors exceed their share of the host's memory.
    BacklogsLarge {
        /// The size of those changes.
        bytes: u64,
        /// The group of the cursor with the most lag.
        group: GroupId,
        /// The name of the cursor with the most lag.
        cursor: String,
    },
    /// This cursor has more than half of the lag at which it expires.
    CursorExpiring(GroupId, String),
    /// This cursor has expired.
    CursorExpired(GroupId, String),
    /// The host came back on an empty or different data directory, as this file records.
    Rebuilt(String),
    /// This range has one partition of this size, far above the size at which ranges split.
    PartitionLarge(GroupId, u64),
    /// At this time, the certificate of this external client expires.
    ClientExpiring(String, String),
    /// The host is to create this key space, and cannot for this reason.
    KeySpaceMissing(String, String),
}

/// A check of the files that an extension keeps. The check runs on a thread of its own, and may block.
pub type FileCheck = Arc<dyn Fn() -> Option<HostWarning> + Send + Sync>;

/// A directory in which a host has files open. If a copy replaces the directory, the host's later writes go to the
/// original files and not to the copy.
#[derive(Debug)]
pub struct OpenDirectory {
    path: PathBuf,
    inode: Option<(u64, u64)>,
}

impl OpenDirectory {
    /// Notes which directory has this path now. Blocks.
    pub fn new(path: PathBuf) -> Self {
        Self { inode: inode(&path), path }
    }

    /// Warns if a different directory now has the path. Blocks.
    pub fn check(&self) -> Option<HostWarning> {
        (self.inode? != inode(&self.path)?).then(|| HostWarning::FilesMissing(self.path.display().to_string()))
    }
}

fn inode(path: &Path) -> Option<(u64, u64)> {
    std::fs::metadata(path).ok().map(|found| (found.dev(), found.ino()))
}

/// Asks a host for its warnings.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListWarnings;

impl rpc::Method for ListWarnings {
    const ID: u8 = 45;
    type Reply = Vec<HostWarning>;
}

impl HostWarning {
    /// The warnings of a host whose backlogs should stay below `share_bytes`.
    pub fn of_backlogs(backlogs: &Backlogs, share_bytes: u64) -> impl Iterator<Item = Self> + use<> {
        let bytes = backlogs.bytes;
        let excess = backlogs.first(|_| bytes > share_bytes);
        let excess = excess.map(|(group, cursor)| Self::BacklogsLarge { bytes, group, cursor });
        let expiring = backlogs.first(|cursor| cursor.lag_bytes > cursor.lag_bytes_max / 2);
        let lag = excess.or(expiring.map(|(group, cursor)| Self::CursorExpiring(group, cursor)));
        let expired = backlogs.first(|cursor| cursor.expired).map(|(group, cursor)| Self::CursorExpired(group, cursor));
        expired.into_iter().chain(lag)
    }

    /// The kind of finding that reports this warning.
    pub fn kind(&self) -> FindingKind {
        match self {
            Self::TlsFiles(_) => FindingKind::TlsFiles,
            Self::CertificateExpired(_) | Self::CertificateExpiring(_) | Self::ClientExpiring(..) => {
                FindingKind::CertificateExpiry
            }
            Self::PartitionLarge(..) => FindingKind::PartitionLarge,
            Self::KeySpaceMissing(..) => FindingKind::KeySpaceMissing,
            Self::FilesMissing(_) => FindingKind::FilesMissing,
            Self::Unchecked => FindingKind::HostSlow,
            Self::RangesCorrupt(..) | Self::SnapshotCorrupt(..) => FindingKind::StoreCorrupt,
            Self::BacklogsLarge { .. } | Self::CursorExpiring(..) => FindingKind::WatchLag,
            Self::CursorExpired(..) => FindingKind::WatchExpired,
            Self::Rebuilt(_) => FindingKind::HostRebuilt,
        }
    }

    /// The feature level that a host needs to decode this warning.
    pub fn level(&self) -> u32 {
        if matches!(self, Self::PartitionLarge(..) | Self::ClientExpiring(..) | Self::KeySpaceMissing(..)) {
            5
        } else {
            0
        }
    }

    /// Whether a restart may lose the host or its data.
    pub fn forbids_restart(&self) -> bool {
        use FindingKind::{CertificateExpiry, HostRebuilt, KeySpaceMissing, PartitionLarge, WatchExpired, WatchLag};
        !matches!(
            self.kind(),
            CertificateExpiry | WatchExpired | WatchLag | HostRebuilt | PartitionLarge | KeySpaceMissing
        )
    }

    /// What to do on the host.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::TlsFiles(_) => "repair the files, and run `longboat cert reload` on the host before it restarts",
            Self::CertificateExpired(_) | Self::CertificateExpiring(_) => {
                "install a new certificate, and run `longboat cert reload` on the host; if the date stays, rotate the CA"
            }
            Self::ClientExpiring(..) => {
                "issue a new certificate for that client, and replace its files; the finding stays until the client \
                 connects again, which it does when it restarts or the old certificate expires"
            }
            Self::KeySpaceMissing(..) => {
                "start every host with that name in the same list, ranges.key_spaces or ranges.plain_key_spaces; if the \
                 cluster is to have fewer than three hosts, run `longboat cluster set --replicas N`"
            }
            Self::PartitionLarge(..) => {
                "have the application spread those rows over more partitions, or delete some; `longboat cluster ranges` shows their keys"
            }
            Self::FilesMissing(_) => {
                "if the files were renamed within their volume, rename them back, since a copy does not help; otherwise \
                 back up the cluster before any host stops, then start one such host at a time on an empty directory, \
                 repair it, and wait until no group is under-replicated"
            }
            Self::BacklogsLarge { .. } | Self::CursorExpiring(..) => {
                "start or speed up its consumer, or remove a watch with `longboat cluster unwatch NAME` and a cursor \
                 with `Cursor::delete`; streams.backlog_bytes_max limits the memory of all of them"
            }
            Self::CursorExpired(..) => {
                "remove a watch with `longboat cluster unwatch NAME` and a cursor with `Cursor::delete`; its consumer \
                 then creates it again, and reads the state anew"
            }
            Self::Rebuilt(_) => {
                "before any other host restarts, check that its volume is mounted; if it is not, follow \"A host came back \
                 empty\" in docs/operate/lost-data.md, since the volume now has outdated replicas; once the host is on the \
                 directory that it will keep, delete that file"
            }
            Self::Unchecked => {
                "run `longboat cluster health` with a longer --timeout; if this stays, check the host's volumes"
            }
            Self::SnapshotCorrupt(..) => {
                "check its disk; before it stops, write to the group, and run `longboat compact` for it on that host; \
                 any `longboat cluster set` writes to the catalog"
            }
            Self::RangesCorrupt(..) => {
                "check its disk; then, on one such host at a time, and only if other hosts have all its ranges: stop it, move \
                 that directory aside, delete `ranges.paired` in the data directory, and start it"
            }
        }
    }
}

impl fmt::Display for HostWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TlsFiles(why) => write!(f, "its TLS files do not load, so it could not start again: {why}"),
            Self::CertificateExpired(at) => write!(f, "its TLS certificate or CA has expired at {at}"),
            Self::CertificateExpiring(at) => write!(f, "its TLS certificate or CA expires at {at}"),
            Self::FilesMissing(path) => {
                write!(f, "{path} is gone, truncated or replaced, so it loses its data when it stops")
            }
            Self::Rebuilt(file) => write!(
                f,
                "it came back on an empty or another data directory, so its replicas are rebuilt there, as {file} records"
            ),
            Self::ClientExpiring(at, client) => write!(f, "the TLS certificate of its client {client} expires at {at}"),
            Self::PartitionLarge(group, bytes) => {
                write!(f, "range {group} cannot split, because its {bytes} bytes are all in one partition")
            }
            Self::KeySpaceMissing(space, why) => write!(f, "it cannot create the key space {space:?} yet: {why}"),
            Self::Unchecked => f.write_str("the check of its data and TLS files has not finished in time"),
            Self::SnapshotCorrupt(group, error) => write!(f, "its replica of group {group} could not restart: {error}"),
            Self::RangesCorrupt(dir, error) => write!(f, "the store of its ranges in {dir} is corrupt: {error}"),
            Self::BacklogsLarge { bytes, group, cursor } => write!(
                f,
                "it keeps {} MiB of unacknowledged changes in memory, most for the watch or cursor {cursor} of group {group}",
                bytes.div_ceil(1 << 20)
            ),
            Self::CursorExpiring(group, cursor) => {
                write!(f, "the watch or cursor {cursor} of group {group} has over half of the lag at which it expires")
            }
            Self::CursorExpired(group, cursor) => {
                write!(
                    f,
                    "the watch or cursor {cursor} of group {group} has expired, so its consumer has missed changes"
                )
            }
        }
    }
}

pub(super) fn findings(
    survey: &Survey,
    replies: BTreeMap<HostId, Result<Vec<HostWarning>, CallError>>,
) -> Vec<Finding> {
    let own = survey.local;
    let mut all = Vec::new();
    for (host, reply) in replies {
        let warnings = match reply {
            Ok(warnings) => warnings,
            Err(CallError::NoService) => continue,
            // Another finding names this host.
            Err(_) if survey.ready(host).is_none() || survey.mesh.broken_between(own, host).is_some() => continue,
            Err(_) => vec![HostWarning::Unchecked],
        };
        all.extend(warnings.into_iter().map(|warning| (warning, host)));
    }
    combine(all)
}

/// The warnings of the same kind and with the same remedy share a finding, which quotes the most urgent warning.
fn combine(warnings: Vec<(HostWarning, HostId)>) -> Vec<Finding> {
    let mut alike = BTreeMap::<_, Vec<_>>::new();
    for (warning, host) in warnings {
        alike.entry((warning.kind(), warning.remedy())).or_default().push((warning, host));
    }
    alike.values().filter_map(|warnings| summarize(warnings)).collect()
}

fn summarize(warnings: &[(HostWarning, HostId)]) -> Option<Finding> {
    let (warning, first) = warnings.iter().min()?;
    let hosts = warnings.iter().map(|(_, host)| *host);
    let others: Vec<_> = hosts.clone().filter(|host| host != first).map(|host| host.to_string()).collect();
    let also = if others.is_empty() { String::new() } else { format!("; also on hosts {}", others.join(", ")) };
    Some(Finding::new(warning.kind(), hosts, format!("host {first}: {warning}{also}"), warning.remedy().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_certificate_of_a_client_is_not_reported_as_that_of_its_hosts() {
        let of_client = |host| (HostWarning::ClientExpiring("Monday".to_owned(), "shop".to_owned()), HostId(host));
        let of_host = (HostWarning::CertificateExpiring("Friday".to_owned()), HostId(3));
        let findings = combine(vec![of_client(1), of_client(2), of_host, of_client(3)]);
        let causes = Vec::from_iter(findings.iter().map(|finding| finding.cause.as_str()));
        assert!(matches!(causes[..], [of_host, _] if of_host.starts_with("host 3") && !of_host.contains("also")));
        assert_eq!(causes[1], "host 1: the TLS certificate of its client shop expires at Monday; also on hosts 2, 3");
    }
}
