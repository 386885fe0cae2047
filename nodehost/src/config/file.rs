//! Reads a host's configuration from a TOML file: units, relative paths, and errors with their line.
//!
//! A field's unit is derived from its name (`ms` or `bytes`), so a new setting needs no parsing code here.

use crate::config::discovery::DiscoveryOptions;
use crate::config::duration::parse_duration;
use crate::config::hints::{self, SIZE, TIME, has_unit};
use crate::config::mistakes::{self, Mistake};
use crate::config::options::{
    AdminOptions, AdmissionOptions, ClusterOptions, EndpointOptions, HostOptions, JournalOptions, MetricsOptions,
    RocksDbOptions, TransportOptions,
};
use crate::config::ranges::{RangeOptions, StreamOptions};
use crate::config::tls::TlsOptions;
use crate::config::{ConfigError, GroupConfig, NodeHostConfig};
use longboat_raft::{GroupId, HostId, ReplicaId};
use longboat_transport::discovery::Address;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use toml::de::{DeTable, DeValue, Deserializer};
use tracing::Printable;

/// The size limit of a configuration file: room for tens of thousands of peers.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The contents of a configuration file.
///
/// The file has the tables `[host]` and `[group]`, and a table for each field of [`HostOptions`]. Fields in
/// milliseconds also accept text such as `"10s"`. Fields in bytes also accept text such as `"64MiB"`. The entries of
/// `[host.peers]` that are DNS names end up in [`DiscoveryOptions::peers`], because [`NodeHostConfig::peers`] holds
/// only IP addresses.
///
/// # Examples
/// ```
/// # use longboat::*;
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("host.toml");
/// std::fs::write(&path, r#"
///     [host]
///     host_id = 1
///     data_dir = "data"
///     journal_bytes_max = "2GiB"
///
///     [group]
///     election_timeout_ms = "2s"
/// "#)?;
/// let file = ConfigFile::load(&path)?;
/// let host = NodeHost::builder(file.host).options(file.options).open()?;
/// let group = GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..file.group };
/// assert_eq!(group.election_timeout_ms, 2_000);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigFile {
    /// The `[host]` table.
    pub host: NodeHostConfig,
    /// The `[group]` table: a template for all groups, with zero for the group and replica IDs.
    pub group: GroupConfig,
    /// The other tables.
    pub options: HostOptions,
}

/// The error returned by [`ConfigFile::load`] and [`ConfigFile::check`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigFileError {
    /// The file cannot be read, or is larger than 1 MiB.
    #[error("cannot read {}: {source}", path.display())]
    #[non_exhaustive]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is not valid TOML, or a field is unknown, missing or out of range.
    #[error("{}{}: {message}", path.display(), line.map(|line| format!(":{line}")).unwrap_or_default())]
    #[non_exhaustive]
    Invalid {
        /// The file.
        path: PathBuf,
        /// The line, counted from 1. `None` if the file does not set the field.
        line: Option<usize>,
        /// The field, its value and the limit that it violates.
        message: String,
    },
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Tables {
    host: NodeHostConfig,
    group: GroupConfig,
    admin: AdminOptions,
    admission: AdmissionOptions,
    cluster: ClusterOptions,
    discovery: DiscoveryOptions,
    endpoint: EndpointOptions,
    transport: TransportOptions,
    leadership: crate::config::options::LeadershipOptions,
    journal: JournalOptions,
    rocksdb: RocksDbOptions,
    tls: Option<TlsOptions>,
    metrics: MetricsOptions,
    ranges: RangeOptions,
    streams: StreamOptions,
}

/// The most mistakes that are reported for one file.
const MISTAKES_MAX: usize = 16;

/// The byte offset of a problem in the file, if known, and the problem's message.
type Problem = (Option<usize>, String);

/// The fields that the configuration file sets, and their positions in the file.
#[derive(Default)]
struct Fields {
    /// The dotted name of each key, and the bytes from that key to the end of its value. Tables precede their fields.
    spans: Vec<(String, Range<usize>)>,
    /// The plain number that replaces each value with a unit, such as `"10s"`, keyed by the value's byte offset.
    numbers: BTreeMap<usize, String>,
    /// The entries of `[host.peers]` that are DNS names, each with its byte offset in the file.
    named_peers: Vec<(usize, HostId, Address)>,
}

impl ConfigFile {
    /// Reads and validates a UTF-8 file. Relative paths in the file are resolved against the file's directory.
    ///
    /// The mistakes that [`check`](Self::check) refuses are only logged as warnings.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or for the first invalid line or field.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigFileError> {
        let (file, mistakes) = Self::read(path.as_ref())?;
        for mistake in mistakes {
            tracing::warn!(%mistake, "the configuration file has a likely mistake");
        }
        Ok(file)
    }

    /// Like [`load`](Self::load), but also refuses likely mistakes: two hosts or two listeners at one address, a path
    /// that needs a shell's expansion of `~` or `$`, and a journal directory that is the data directory.
    ///
    /// The check also refuses a Raft listen address beyond loopback that has neither `[tls]` nor `insecure`. The host
    /// refuses such an address too, unless the program adds TLS.
    ///
    /// # Errors
    /// Fails like [`load`](Self::load), or for the first such mistake.
    pub fn check(path: impl AsRef<Path>) -> Result<Self, ConfigFileError> {
        let (file, mistakes) = Self::read(path.as_ref())?;
        let exposure = file.host.check_exposure(&file.options).err().map(|error| ConfigFileError::Invalid {
            path: path.as_ref().to_owned(),
            line: None,
            message: format!("host.{error}"),
        });
        mistakes.into_iter().chain(exposure).next().map_or(Ok(file), Err)
    }

    fn read(path: &Path) -> Result<(Self, Vec<ConfigFileError>), ConfigFileError> {
        let unreadable = |source| ConfigFileError::Read { path: path.to_owned(), source };
        Self::parse(&longboat_io::read_limited(path, FILE_BYTES_MAX).map_err(unreadable)?, path)
    }

    /// Returns the settings and their likely mistakes.
    pub(crate) fn parse(bytes: &[u8], path: &Path) -> Result<(Self, Vec<ConfigFileError>), ConfigFileError> {
        let invalid = |(at, message): Problem| ConfigFileError::Invalid {
            path: path.to_owned(),
            line: at.map(|at| 1 + bytes.iter().take(at).filter(|byte| **byte == b'\n').count()),
            message: Printable(message).to_string(),
        };
        let (mut file, mistakes) = Self::decode(bytes).map_err(invalid)?;
        let base = path.parent().unwrap_or(path);
        let tls = file.options.tls.iter_mut();
        let tls = tls.flat_map(|tls| [&mut tls.ca_file, &mut tls.certificate_file, &mut tls.key_file]);
        let optional = [&mut file.host.journal_dir, &mut file.options.ranges.directory].into_iter().flatten();
        for relative in tls.chain([&mut file.host.data_dir]).chain(optional) {
            *relative = base.join(&relative);
        }
        Ok((file, mistakes.into_iter().map(invalid).collect()))
    }

    fn decode(bytes: &[u8]) -> Result<(Self, Vec<Problem>), Problem> {
        let not_utf8 = |at| (Some(at), "the text is not UTF-8; save the file in that encoding".to_owned());
        let text = str::from_utf8(bytes).map_err(|error| not_utf8(error.valid_up_to()))?;
        let mut fields = Fields::default();
        let mut root = DeTable::parse(text).map_err(|error| syntax_problem(text, &error))?;
        fields.visit("", root.get_ref())?;
        fields.substitute(root.get_mut());
        fields.remove_named_peers(root.get_mut());
        let tables = Tables::deserialize(Deserializer::from(root)).map_err(|error| fields.explain(&error))?;
        let Tables {
            host,
            group,
            admin,
            admission,
            cluster,
            mut discovery,
            endpoint,
            transport,
            leadership,
            journal,
            rocksdb,
            tls,
            metrics,
            ranges,
            streams,
        } = tables;
        for (at, id, address) in fields.named_peers.drain(..) {
            if discovery.peers.insert(id, address).is_some() {
                return Err((Some(at), format!("host.peers.{id}: this host is also in discovery.peers")));
            }
        }
        let options = HostOptions {
            admin,
            admission,
            cluster,
            discovery,
            endpoint,
            transport,
            leadership,
            journal,
            rocksdb,
            tls,
            metrics,
            ranges,
            streams,
        };
        host.validate().map_err(|error| fields.locate("host.", &error))?;
        let any_group = GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..group.clone() };
        any_group.validate().map_err(|error| fields.locate("group.", &error))?;
        options.validate().map_err(|error| fields.locate("", &error))?;
        options.discovery.validate_for(&host).map_err(|error| fields.locate("", &error))?;
        let mistakes = mistakes::find(&host, &options).into_iter().take(MISTAKES_MAX);
        Ok((Self { host, group, options }, mistakes.map(|mistake| fields.locate_mistake(mistake)).collect()))
    }
}

impl Fields {
    /// Records the position of each field of a table, and converts values with a unit to plain numbers.
    fn visit(&mut self, prefix: &str, table: &DeTable<'_>) -> Result<(), Problem> {
        for (key, value) in table {
            let (start, key) = (key.span().start, key.get_ref());
            let name = format!("{prefix}{key}");
            let problem = |why: &str| (Some(start), format!("{name}: {why}"));
            if matches!(&*name, "group.group" | "group.replica") {
                return Err(problem("must not be set, because [group] applies to all groups"));
            }
            // `2` and `02` are different TOML keys for the same host ID, so one entry would silently replace the other.
            let peer = key.parse::<u64>().ok().filter(|id| id.to_string() == *key);
            if prefix.ends_with(".peers.") && peer.is_none() {
                return Err(problem("the key must be a host ID, in decimal without leading zeros"));
            }
            self.spans.push((name.clone(), start..value.span().end));
            match value.get_ref() {
                // Descend only into the top-level tables and the peer tables, because no setting is nested more deeply.
                DeValue::Table(table) if prefix.is_empty() || matches!(&*name, "host.peers" | "discovery.peers") => {
                    self.visit(&format!("{name}."), table)?;
                }
                // Refuse a list in place of a table: the deserializer would assign its items to the fields by position.
                _ if prefix.is_empty() && hints::tables().get(&name).is_some() => {
                    return Err(problem(&format!("must be a table, written as [{name}]")));
                }
                DeValue::String(text) if prefix == "host.peers." && text.parse::<SocketAddr>().is_err() => {
                    let id = peer.filter(|id| *id != 0).ok_or_else(|| problem("a host ID must not be zero"))?;
                    let address = text.parse::<Address>().map_err(|why| problem(&why.to_string()))?;
                    self.named_peers.push((start, HostId(id), address));
                }
                DeValue::String(text) => {
                    if let Some(number) = quantity(key, text).map_err(|why| problem(&why))? {
                        self.numbers.insert(value.span().start, number.to_string());
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Replaces each value that has a unit, such as `"10s"`, with the plain number that `visit` computed.
    fn substitute<'a>(&'a self, table: &mut DeTable<'a>) {
        for (_, value) in table.iter_mut() {
            match (self.numbers.get(&value.span().start), value.get_mut()) {
                (_, DeValue::Table(table)) => self.substitute(table),
                (Some(digits), value) => *value = DeValue::parse(digits).expect("digits are an integer").into_inner(),
                (None, _) => {}
            }
        }
    }

    /// Removes the peers whose address is a DNS name, because [`NodeHostConfig::peers`] holds only IP addresses.
    fn remove_named_peers(&self, root: &mut DeTable<'_>) {
        if let Some(DeValue::Table(host)) = root.get_mut("host").map(|host| host.get_mut())
            && let Some(DeValue::Table(peers)) = host.get_mut("peers").map(|peers| peers.get_mut())
        {
            for (_, id, _) in &self.named_peers {
                peers.remove(id.to_string().as_str());
            }
        }
    }

    /// Adds the field's name to an error of the deserializer.
    fn explain(&self, error: &toml::de::Error) -> Problem {
        let at = error.span().map(|span| span.start);
        match self.spans.iter().rfind(|(_, span)| at.is_some_and(|at| span.contains(&at))) {
            Some((name, _)) => (at, format!("{name}: {}", hints::reword(name, error.message()))),
            None => (at, error.message().to_owned()),
        }
    }

    fn locate_mistake(&self, (field, why): Mistake) -> Problem {
        let names = ["", "host.", "discovery."].map(|table| format!("{table}{field}"));
        match self.spans.iter().find(|(name, _)| names.contains(name)) {
            Some((name, span)) => (Some(span.start), format!("{name}: {why}")),
            None => (None, format!("{field}: {why}")),
        }
    }

    /// Finds the line of a field that failed validation.
    fn locate(&self, prefix: &str, error: &ConfigError) -> Problem {
        let name = match error.value.split_once('=') {
            Some((peer, _)) => format!("{prefix}{}.{peer}", error.field),
            None => format!("{prefix}{}", error.field),
        };
        match self.spans.iter().find(|(field, _)| *field == name) {
            Some((_, span)) => (Some(span.start), format!("{prefix}{error}")),
            None if error.field == super::memory_limit::VARIABLE => (None, error.to_string()),
            None => (None, format!("{name} is not set, and so is {}: {}", error.value, error.limit)),
        }
    }
}

/// Describes a syntax error. Adds a hint if the line has a no-break space, as text copied from a web page may, because
/// the author cannot see that character.
fn syntax_problem(text: &str, error: &toml::de::Error) -> Problem {
    let at = error.span().map(|span| span.start);
    let line = at.and_then(|at| text.lines().nth(text.get(..at)?.matches('\n').count()));
    let hint = if line.is_some_and(|line| line.contains('\u{a0}')) { "; the line has a no-break space" } else { "" };
    (at, format!("{}{hint}", error.message()))
}

/// Converts text to the unit that is part of the field's name. Returns `None` if there is no such unit.
fn quantity(field: &str, text: &str) -> Result<Option<u64>, String> {
    let (number, expected) = if has_unit(field, "ms") {
        let whole = parse_duration(text).filter(|time| time.subsec_nanos() % 1_000_000 == 0);
        (whole.and_then(|time| time.as_millis().try_into().ok()), TIME)
    } else if has_unit(field, "bytes") {
        (parse_size(text.strip_suffix("/s").filter(|_| field.ends_with("_per_s")).unwrap_or(text)), SIZE)
    } else {
        return Ok(None);
    };
    number.or(text.parse().ok()).map(Some).ok_or_else(|| format!("{text:?} must be {expected}"))
}

/// Parses a size with a unit.
pub(super) fn parse_size(text: &str) -> Option<u64> {
    // `M` could be decimal or binary, and `Mb` could be bits.
    let size = text.parse::<bytesize::ByteSize>().ok().filter(|_| text.ends_with('B'));
    // The parser saturates.
    size.map(|size| size.0).filter(|bytes| *bytes < u64::MAX)
}
