//! Reads the rows of a span from a cluster backup. Reading needs no running host.
//!
//! Invariant: the rows end without an error only if exactly one export holds each key of the span.

use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::names::{factory_name, is_of_space};
use crate::model::snapshot::{read_row, read_span};
use crate::model::span::Span;
use crate::model::store::Row;
use longboat::{BackupGroup, BackupManifest, RangeState};
use longboat_cluster::backup::BackupDir;
use std::collections::VecDeque;
use std::fmt;
use std::io::{self, Read};
use std::path::Path;

/// The rows that a span had in a [cluster backup](longboat::Cluster::backup), in the order of their keys.
///
/// Use this iterator to get back rows that were deleted by mistake, while their ranges keep serving. Reads are
/// blocking, and the iterator holds a few blocks of one export in memory. Each block is verified before its rows are
/// returned. The iterator ends after an error.
///
/// # Examples
/// ```no_run
/// use longboat_ranges::{BackupRows, Kv, Ranges, Span};
///
/// # fn restore_tenant(kv: &Ranges<Kv>) -> Result<(), longboat_ranges::Error> {
/// for row in BackupRows::open("s3://backups/monday", "kv", Span::prefix("tenant-7/"))? {
///     let (key, value) = row?;
///     kv.put(key, value).wait()?;
/// }
/// # Ok(())
/// # }
/// ```
pub struct BackupRows {
    dir: BackupDir,
    space: String,
    /// What is left to read, in order.
    parts: VecDeque<Part>,
    /// The export of the first part, once it is open.
    input: Option<Box<dyn Read + Send>>,
    is_stale: bool,
}

/// The keys of the span that one export holds.
struct Part {
    export: BackupGroup,
    span: Span,
}

impl BackupRows {
    /// Finds the exports that hold `span` of the key space `space`. The call reads the export header of each range of
    /// the key space.
    ///
    /// `backup` is a directory, or the URL of a [bucket](longboat::BackupLocation::Bucket). The backup must be
    /// finished, but may lack ranges outside the span.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::UnknownKeySpace`] if the backup is complete and has no such key space.
    ///
    /// Fails with [`ErrorKind::Failed`] in each of these cases:
    ///
    /// - The backup cannot be read.
    /// - No export in the backup covers some key of the span.
    /// - Two exports cover the same key of the span.
    /// - A range that overlaps the span was refusing requests when it was exported, because it was being merged into
    ///   its neighbour or was verifying that it owns its keys. Another range may have had newer rows for those keys.
    pub fn open(backup: impl AsRef<Path>, space: &str, span: impl Into<Span>) -> Result<Self> {
        Self::open_checked(backup.as_ref(), space, &span.into(), None)
    }

    /// Like [`open`](Self::open), but fails with [`ErrorKind::Invalid`] unless the key space's machine is `M`.
    pub fn open_of<M: RangeMachine>(backup: impl AsRef<Path>, space: &str, span: impl Into<Span>) -> Result<Self> {
        Self::open_checked(backup.as_ref(), space, &span.into(), Some(&factory_name::<M>(space)))
    }

    fn open_checked(backup: &Path, space: &str, span: &Span, factory: Option<&str>) -> Result<Self> {
        let dir = BackupDir::at(backup).map_err(failed)?;
        let manifest = dir.read_finished_manifest().map_err(failed)?;
        let groups = manifest.cluster.iter().flat_map(|cluster| &cluster.groups);
        let mut stored = groups.filter_map(|group| group.factory.as_deref()).filter(|it| is_of_space(it, space));
        if let Some(other) = stored.find(|stored| factory.is_some_and(|factory| factory != *stored)) {
            let detail = format_args!("in the backup, the key space {space:?} has another machine ({other:?})");
            return Err(Error::new(ErrorKind::Invalid, detail));
        }
        let parts = find_parts(&dir, &manifest, space, span)?;
        let is_stale = parts.iter().any(|part| part.export.stale);
        Ok(Self { dir, space: space.to_owned(), parts: parts.into(), input: None, is_stale })
    }

    /// Returns whether some of the rows come from a [stale](BackupGroup::stale) export, which may lack acknowledged
    /// writes.
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Skips the remaining rows before `key`. An export that has only such rows is not read.
    pub fn skip_to(&mut self, key: impl AsRef<[u8]>) {
        while let Some(part) = self.parts.front_mut() {
            part.span = part.span.starting_at(key.as_ref());
            if !part.span.is_empty() {
                return;
            }
            self.input = None;
            self.parts.pop_front();
        }
    }

    fn read(&mut self) -> Result<Option<Row>> {
        while let Some(Part { export, span }) = self.parts.front() {
            let unusable = |error: io::Error| failed(self.dir.unusable(export.name(), error.into()));
            let input = match &mut self.input {
                Some(input) => input,
                None => {
                    let mut input = self.dir.open(export).map_err(failed)?;
                    if !read_span(&mut input, &self.space).map_err(unusable)?.is_some_and(|own| own.covers(span)) {
                        return Err(unusable(io::Error::other("its rows are of another span than its descriptor")));
                    }
                    self.input.insert(Box::new(input))
                }
            };
            match read_row(input).map_err(unusable)? {
                Some((key, _)) if key[..] < *span.start() => {}
                Some(row) if span.contains(&row.0) => return Ok(Some(row)),
                _ => {
                    self.input = None;
                    self.parts.pop_front();
                }
            }
        }
        Ok(None)
    }
}

impl Iterator for BackupRows {
    type Item = Result<Row>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().inspect_err(|_| self.parts.clear()).transpose()
    }
}

impl fmt::Debug for BackupRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupRows")
            .field("backup", &self.dir.path())
            .field("space", &self.space)
            .finish_non_exhaustive()
    }
}

/// Divides `span` among the exports, in order.
fn find_parts(dir: &BackupDir, manifest: &BackupManifest, space: &str, span: &Span) -> Result<Vec<Part>> {
    let cluster = manifest.cluster.as_ref().ok_or_else(|| failed("it is a backup of one host, not of a cluster"))?;
    let factories = cluster.groups.iter().map(|group| group.factory.as_deref().unwrap_or_default());
    let ranges = manifest.groups.iter().zip(factories).filter(|(_, factory)| is_of_space(factory, space));
    if manifest.is_complete() && ranges.clone().next().is_none() {
        return Err(Error::new(ErrorKind::UnknownKeySpace, format_args!("the backup has no key space {space:?}")));
    }
    let (mut parts, mut unreadable) = (Vec::new(), None);
    let exports = Vec::from_iter(ranges.map(|(export, _)| *export));
    let Ok(descriptors) =
        dir.read_all(&exports, |_| 0, |it| Ok::<_, std::convert::Infallible>(dir.descriptor(it.name())));
    for (export, descriptor) in exports.into_iter().zip(descriptors) {
        match descriptor {
            Ok(Some(range)) => {
                let span = span.intersection(&Span::new(range.start, range.end));
                match range.state {
                    _ if span.is_empty() => {}
                    RangeState::Serving | RangeState::Merging => parts.push(Part { export, span }),
                    RangeState::Retired => {}
                    // This range was not serving, so another range may have had newer rows for these keys.
                    _ => {
                        return Err(failed(format_args!(
                            "group {} did not serve {span:?} in the backup",
                            export.group
                        )));
                    }
                }
            }
            Ok(None) => {}
            Err(error) => unreadable = unreadable.or(Some(failed(dir.unusable(export.name(), error)))),
        }
        dir.check_available().map_err(failed)?;
    }
    parts.sort_by(|one, other| one.span.start().cmp(other.span.start()));
    let covered = check_coverage(span, &parts);
    match unreadable {
        // If the span is covered and the backup has shown that no two exports share a key, the unreadable export is not
        // needed.
        Some(error) if covered.is_err() || !manifest.ownership_faults.is_empty() => Err(error),
        _ => covered.map(|()| parts),
    }
}

/// Fails unless the sorted `parts` have each key of `span` once.
fn check_coverage(span: &Span, parts: &[Part]) -> Result<()> {
    let lacks = |gap: Span| failed(format_args!("the backup lacks the range of {gap:?}; use another backup"));
    let mut rest = span.rest_after(None);
    for Part { export, span: part } in parts {
        rest = match rest {
            Some(rest) if rest.start() == part.start() => rest.beyond(part),
            Some(rest) if rest.start() < part.start() => return Err(lacks(rest.before(part.start()))),
            _ => return Err(failed(format_args!("in the backup, group {} shares keys with another", export.group))),
        };
    }
    rest.map_or(Ok(()), |gap| Err(lacks(gap)))
}

fn failed(detail: impl ToString) -> Error {
    Error::new(ErrorKind::Failed, detail)
}
