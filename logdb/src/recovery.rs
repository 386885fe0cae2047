//! Recovery: finds the journal's segments, replays their records and determines where writing resumes.
//!
//! # Torn tail or corruption
//!
//! - A record is written only after the previous record is durable. So any later record, footer or segment proves that
//!   a record was durable. If such a record is invalid, it is corrupt. With an intact header and directory, only the
//!   groups with corrupt frames are quarantined ([`corruption`]). Otherwise the store fails to open.
//! - An invalid record with no later write was in flight at the crash, and is dropped.
//! - The last valid record is rewritten and synced before anything else, because after a kill or a failed sync it may
//!   exist only in the page cache.
//!
//! # Unreadable blocks
//!
//! An unreadable block is treated as zeros under the same rules, and is harmless if it is not needed. Such a block
//! never counts as part of a torn write, because a torn write leaves readable bytes. Also, after a bit flip, later
//! records and the seal (the empty record written when idle) still prove that the damaged record was durable, whereas a
//! disk can lose several small records and the seal together. Without a later write, the outcome depends on where the
//! block is:
//!
//! - In a record's frames: the record counts as durable. If it was in fact torn, some groups are quarantined
//!   needlessly, and the others recover as if the write had completed.
//! - At the next header or directory, or in a footer: the affected groups are unknown, so the store fails to open.
//! - After a readable block that starts no record, or in a segment that no footer points to: it is ignored. Records are
//!   contiguous, so nothing durable was there. As with bit flips, losing data here takes a second fault, in the
//!   readable block.
//!
//! Unreadable blocks are not rewritten with the last record. They are not in the page cache, and if recovery crashed
//! before its quarantine records were durable, the next recovery would take readable zeros for a torn write.

mod corruption;

use crate::checkpoint::archive::{self, Archive};
use crate::codec::Rows;
use crate::fold::Folded;
use crate::identity::{LOCK, LOST_AND_FOUND};
use crate::index::{Change, LogIndex};
use crate::journal::effect::{Effect, Summaries};
use crate::journal::format::{
    BLOCK, DirectoryItem, FOOTER_HEADER_BYTES, FOOTER_ITEM_BYTES, FooterHeader, HeaderFault, RECORD_HEADER_BYTES,
    RecordHeader, SEGMENT_HEADER_BYTES, SegmentHeader, body_seed, crc, padded,
};
use crate::journal::frame::{self, Frame, FrameFault};
use crate::journal::pool::Files;
use crate::journal::segment::{LostBlocks, Sealed, Segment, SegmentFile, Window};
use crate::kv::{ArchivedRow, Checkpoint};
use crate::{GroupState, OpenError, Update};
use ahash::AHashMap;
use corruption::Corruption;
use longboat_io::SharedDisk;
use longboat_raft::{GroupId, HostId, StoreId, sometimes};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes that are read from a segment at once.
const READ_BYTES: usize = 1 << 20;

/// The expected owner of the journal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner {
    pub(crate) store: StoreId,
    pub(crate) host: HostId,
}

/// A segment file whose header block is valid.
#[derive(Debug)]
struct Candidate {
    header: SegmentHeader,
    file: SegmentFile,
}

/// The files of a journal, as found.
#[derive(Debug, Default)]
pub(crate) struct Found {
    candidates: Vec<Candidate>,
    blank: Vec<SegmentFile>,
    next_number: u64,
}

impl Found {
    pub(crate) fn is_empty(&self) -> bool {
        self.candidates.is_empty() && self.blank.is_empty()
    }
}

/// The result of replaying a journal.
#[derive(Debug)]
pub(crate) struct Replayed {
    pub(crate) index: LogIndex,
    pub(crate) groups: Vec<Folded>,
    pub(crate) files: Files,
    /// The header of the active segment.
    pub(crate) header: SegmentHeader,
    /// The offset of the next record in the active segment.
    pub(crate) position: u64,
    pub(crate) last_seq: u64,
    /// The largest use number that any file has.
    pub(crate) use_number_max: u64,
    /// The most recently written blocks, which may exist only in the page cache. They must be rewritten and synced
    /// before any other write.
    pub(crate) last_written: Vec<LastWritten>,
    /// Each group's summary of its frames in the active segment, for the segment's footer.
    pub(crate) summaries: Summaries,
    /// Whether the block at `position` holds the header of a torn record or footer.
    pub(crate) torn: bool,
    /// The files that the journal does not need.
    pub(crate) surplus: Vec<PathBuf>,
    /// New quarantine records, which must be durable before the store is used.
    pub(crate) marks: Vec<Update>,
}

/// Blocks that may be in the page cache only.
#[derive(Debug)]
pub(crate) struct LastWritten {
    pub(crate) file: Arc<SegmentFile>,
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

/// Lists the segment files and their numbers, ignoring all other files.
fn names(disk: &SharedDisk, dir: &Path) -> Result<Vec<(PathBuf, u64)>, OpenError> {
    Ok(disk.list(dir)?.iter().filter_map(|name| Some((dir.join(name), SegmentFile::number(name)?))).collect())
}

/// Whether file systems, file servers or desktops create this name on their own, even in an otherwise empty directory.
pub(crate) fn is_system_file(name: &Path) -> bool {
    const NAMES: [&str; 4] = [LOST_AND_FOUND, "Thumbs.db", "desktop.ini", "System Volume Information"];
    let name = name.to_string_lossy();
    // Examples are `.nfs0001`, `.DS_Store`, `@eaDir`, `#recycle`, `$RECYCLE.BIN` and `~snapshot`.
    name.starts_with(['.', '@', '#', '$', '~']) || NAMES.contains(&&*name)
}

/// Reads a file's header. Returns `None` if the file is unused or the header is unreadable.
fn header(file: &SegmentFile, owner: Owner) -> Result<Option<SegmentHeader>, OpenError> {
    let mut front = [0; SEGMENT_HEADER_BYTES];
    if file.capacity >= BLOCK {
        file.read_lossy(&mut front, 0, &mut LostBlocks::default())?;
    }
    let path = file.path.display();
    match SegmentHeader::decode(&front) {
        Ok(header) if (header.store, header.host) == (owner.store, owner.host) => Ok(Some(header)),
        Ok(header) => {
            let why = format!("{path} belongs to store {} of host {}", header.store, header.host);
            Err(OpenError::Format(why))
        }
        Err(HeaderFault::Version(v)) => Err(OpenError::Format(format!("{path} has unsupported format version {v}"))),
        Err(HeaderFault::Invalid) => Ok(None),
    }
}

/// Removes the leftovers of an interrupted creation. Removes nothing if any file is foreign.
pub(crate) fn remove_leftovers(disk: &SharedDisk, dir: &Path, owner: Owner) -> Result<(), OpenError> {
    let is_foreign =
        |name: &&PathBuf| *name != Path::new(LOCK) && !is_system_file(name) && SegmentFile::number(name).is_none();
    if let Some(name) = disk.list(dir)?.iter().find(is_foreign) {
        let why = format!("{} is not a journal segment; use an empty directory", dir.join(name).display());
        return Err(OpenError::Format(why));
    }
    let names = names(disk, dir)?;
    for (path, _) in &names {
        header(&SegmentFile::open(disk, path)?, owner)?;
    }
    for (path, _) in &names {
        disk.remove_file(path)?;
    }
    Ok(())
}

/// Looks at every file's header block.
pub(crate) fn find(disk: &SharedDisk, dir: &Path, owner: Owner) -> Result<Found, OpenError> {
    let mut found = Found { next_number: 1, ..Found::default() };
    for (path, number) in names(disk, dir)? {
        found.next_number = found.next_number.max(number + 1);
        let file = SegmentFile::open(disk, &path)?;
        let header = header(&file, owner)?;
        // Close the file for now, because the journal may have more files than the process may have open.
        file.close();
        match header {
            Some(header) => found.candidates.push(Candidate { header, file }),
            None => found.blank.push(file),
        }
    }
    found.candidates.sort_by_key(|c| c.header.use_number);
    Ok(found)
}

/// Whether any segment in `dir` holds a record, regardless of its owner.
///
/// # Errors
/// Unreadable blocks are errors too, because the caller deletes the files if there are no records.
pub(crate) fn holds_records(disk: &SharedDisk, dir: &Path) -> Result<bool, OpenError> {
    for (path, _) in names(disk, dir)? {
        let file = SegmentFile::open(disk, &path)?;
        let mut front = vec![0; BLOCK as usize + RECORD_HEADER_BYTES];
        if file.capacity < 2 * BLOCK {
            continue;
        }
        file.read_into(&mut front, 0)?;
        let Ok(header) = SegmentHeader::decode(&front) else { continue };
        if RecordHeader::decode(&front[BLOCK as usize..], header.seed()).is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Moves the archived segments out of `found`, checking that each file's header has the use number and use ID recorded
/// in the segment's row.
pub(crate) fn take_archived(found: &mut Found, rows: Vec<(u64, ArchivedRow)>) -> Result<Archive, OpenError> {
    let take = |(use_number, row): (u64, ArchivedRow)| {
        let at = found.candidates.partition_point(|c| c.header.use_number < use_number);
        let is_it = |c: &Candidate| (c.header.use_number, c.header.use_id) == (use_number, row.use_id);
        if !found.candidates.get(at).is_some_and(is_it) {
            return Err(OpenError::Corrupt(format!("archived segment {use_number} is missing or corrupt")));
        }
        let Candidate { header, file } = found.candidates.remove(at);
        let segment = archive::open(Segment::new(Arc::new(file), &header), &row)?;
        Ok((segment, row.live_bytes))
    };
    rows.into_iter().map(take).collect()
}

/// Replays the records after `checkpoint` on top of the checkpointed groups.
pub(crate) fn replay(
    found: Found,
    rows: BTreeMap<GroupId, Folded>,
    checkpoint: Checkpoint,
    segment_bytes: u64,
) -> Result<Replayed, OpenError> {
    let mut replay = Replay::new(rows, checkpoint.seq);
    let mut unused: BTreeMap<u64, Candidate> = found.candidates.into_iter().map(|c| (c.header.use_number, c)).collect();
    let use_number_max = unused.last_key_value().map_or(0, |(n, _)| *n);
    let is_first =
        |c: &&Candidate| c.header.use_id == checkpoint.next_use_id && c.header.first_seq == checkpoint.seq + 1;
    let first = unused.values().find(is_first).map(|c| c.header.use_number);
    let Some(first) = first else {
        return Err(OpenError::Corrupt(format!(
            "no segment starts at record {}, the first after the checkpoint",
            checkpoint.seq + 1
        )));
    };
    let mut candidate = unused.remove(&first).expect("just found");
    let mut bytes = 0;
    let header = loop {
        let Candidate { header, file } = candidate;
        file.will_read();
        bytes += file.capacity;
        // True if the journal had used more segments than it has files, so that a file was recycled.
        sometimes!(header.use_number >= found.next_number, "recycled-segment-replayed");
        let Some(next_use_id) = replay.segment(header, Arc::new(file))? else {
            replay.check_footer_space()?;
            break header;
        };
        let next = unused.values().find(|c| c.header.use_id == next_use_id).map(|c| c.header.use_number);
        candidate = next.and_then(|n| unused.remove(&n)).ok_or_else(|| {
            OpenError::Corrupt(format!("the segment after record {} is missing or corrupt", replay.last_seq))
        })?;
        // Segments are looked up by use number, so the numbers must ascend.
        if candidate.header.use_number <= header.use_number {
            let why = format!("use {} of a segment comes after use {}", candidate.header.use_number, header.use_number);
            return Err(OpenError::Corrupt(why));
        }
        if candidate.header.first_seq != replay.last_seq + 1 {
            let why = format!(
                "next segment starts at record {}, but the previous one ends at {}",
                candidate.header.first_seq, replay.last_seq
            );
            return Err(OpenError::Corrupt(why));
        }
    };
    replay.check_later(&header, unused.values())?;
    replay.index.check().map_err(OpenError::Corrupt)?;
    replay.corruption.check_footers()?;
    let mut files = Files { next_number: found.next_number, bytes, ..Files::default() };
    let (blank, surplus) = keep_one(found.blank, segment_bytes);
    for file in blank.into_iter().chain(unused.into_values().map(|c| c.file)) {
        files.bytes += file.capacity;
        files.free.push(Arc::new(file));
    }
    let Replay { index, groups, position, last_seq, last_written, summaries, torn, corruption, .. } = replay;
    let mut groups: Vec<Folded> = groups.into_values().collect();
    groups.sort_unstable_by_key(|g| g.state.group);
    let marks = corruption.marks(groups.iter().map(|g| &g.state));
    Ok(Replayed {
        index,
        groups,
        files,
        header,
        position,
        last_seq,
        use_number_max,
        last_written,
        summaries,
        torn,
        surplus,
        marks,
    })
}

/// Keeps one full-length unused file, and returns the paths of the others as surplus. The other unused files were left
/// by crashes or a full disk, and reserving their space now could fail too.
fn keep_one(mut blank: Vec<SegmentFile>, segment_bytes: u64) -> (Option<SegmentFile>, Vec<PathBuf>) {
    let whole = blank.iter().position(|f| f.capacity >= segment_bytes);
    let kept = whole.map(|at| blank.remove(at));
    (kept, blank.into_iter().map(|f| f.path).collect())
}

/// The state of a replay in progress.
struct Replay {
    index: LogIndex,
    groups: AHashMap<GroupId, Folded>,
    last_seq: u64,
    position: u64,
    last_written: Vec<LastWritten>,
    /// The summaries of the current segment.
    summaries: Summaries,
    /// Whether the header at `position` has an incomplete body.
    torn: bool,
    corruption: Corruption,
}

/// A record whose header and directory passed every check.
struct Record {
    header: RecordHeader,
    /// Each frame's location and contents; `None` for a corrupt frame.
    frames: Vec<(DirectoryItem, Option<Frame>)>,
    /// The fault in the first corrupt frame.
    damage: Option<&'static str>,
}

impl Replay {
    fn new(groups: BTreeMap<GroupId, Folded>, checkpoint: u64) -> Self {
        let mut index = LogIndex::default();
        for folded in groups.values() {
            index.load(&folded.state, folded.rows);
        }
        let (last_written, summaries, torn) = (Vec::new(), Summaries::default(), false);
        let groups = groups.into_iter().collect();
        Self {
            index,
            groups,
            last_seq: checkpoint,
            position: BLOCK,
            last_written,
            summaries,
            torn,
            corruption: Corruption::default(),
        }
    }

    /// Replays one segment. If it is sealed, returns the next segment's use ID.
    fn segment(&mut self, header: SegmentHeader, file: Arc<SegmentFile>) -> Result<Option<u64>, OpenError> {
        let segment = Arc::new(Segment::new(Arc::clone(&file), &header));
        self.index.begin_segment(Arc::clone(&segment));
        self.index.release_slots();
        self.summaries = Summaries::default();
        let mut window = Window::new(&file, READ_BYTES);
        // Until this segment's first record is found, the journal's latest writes are this segment's header block and
        // the previous segment's footer.
        self.last_written.retain(|w| w.offset != 0);
        self.last_written.drain(..self.last_written.len().saturating_sub(1));
        self.last_written.push(LastWritten { file: Arc::clone(&file), offset: 0, length: BLOCK });
        self.position = BLOCK;
        loop {
            if let Some(footer) = self.footer(&mut window, &segment)? {
                return Ok(Some(footer.next_use_id));
            }
            match read_record(&mut window, self.position, segment.seed, self.last_seq + 1)? {
                Ok(record) => {
                    let length = padded(record.header.length);
                    let blocks = self.position..self.position + length;
                    if let Some(why) = record.damage
                        && !window.lost.hit(blocks.clone())
                        && !has_later_write(&mut window, self.position + length, segment.seed)?
                    {
                        self.end_torn(why);
                        return Ok(None);
                    }
                    segment.begin_incarnation(self.position, record.header.incarnation);
                    sometimes!(segment.incarnations().len() > 1, "segment-of-two-incarnations-replayed");
                    self.record(&segment, record)?;
                    let again = |part: Range<u64>| LastWritten {
                        file: Arc::clone(&file),
                        offset: part.start,
                        length: part.end - part.start,
                    };
                    self.last_written = window.lost.rest_of(blocks).into_iter().map(again).collect();
                    self.position += length;
                }
                Err(why) => {
                    self.check_torn(&mut window, segment.seed, why)?;
                    return Ok(None);
                }
            }
        }
    }

    fn record(&mut self, segment: &Segment, record: Record) -> Result<(), OpenError> {
        let seq = record.header.seq;
        let damaged = |why: String| OpenError::Corrupt(format!("record {seq}: {why}"));
        for (item, frame) in &record.frames {
            let group = item.group;
            let slot = self.index.slot_or_insert(group);
            let folded = self.groups.entry(group).or_insert_with(|| Folded::new(group));
            let (effect, change) = match frame {
                Some(frame) => (Effect::from(frame), Change::from(frame)),
                None => {
                    let effect = self.corruption.on_corrupt_frame(&folded.state, seq);
                    let change = Change::of_record(effect.record.as_deref());
                    (effect, change)
                }
            };
            if frame.is_some() {
                self.corruption.on_valid_frame(group, &effect);
            }
            folded.apply(&effect).map_err(damaged)?;
            let offset = u32::try_from(self.position).expect("segments are below 4 GiB") + item.offset;
            self.index.apply(slot, &change, offset, item.length).map_err(damaged)?;
            self.summaries.add(slot, effect);
        }
        debug_assert!(segment.first_seq <= seq);
        self.last_seq = seq;
        Ok(())
    }

    /// Reads the footer at the current position, if any, and seals the segment. A footer with an invalid body counts as
    /// absent. Its header and body are one write, and only later writes show whether that write was torn.
    fn footer(&mut self, window: &mut Window<'_>, segment: &Segment) -> Result<Option<FooterHeader>, OpenError> {
        let Some(front) = window.bytes(self.position, FOOTER_HEADER_BYTES as u64)? else { return Ok(None) };
        let Some(footer) = FooterHeader::decode(front, segment.seed) else { return Ok(None) };
        let damaged = |why: &str| OpenError::Corrupt(format!("footer after record {}: {why}", self.last_seq));
        if footer.last_seq != self.last_seq {
            return Err(damaged("last record number does not match"));
        }
        if footer.length != footer.bytes() {
            return Err(damaged("length does not match its contents"));
        }
        let bytes =
            window.bytes(self.position, footer.length)?.ok_or_else(|| damaged("extends past the end of the file"))?;
        let incarnations = segment.incarnations();
        let capacity = self.index.footer_bytes() + self.summaries.bytes() + incarnations.len() * FOOTER_ITEM_BYTES;
        let mut expected = vec![0; capacity];
        let mut body = self.index.footer(&self.summaries, &incarnations, &mut expected);
        expected.truncate(body.length);
        let seed = body_seed(segment.seed, footer.incarnation);
        if footer.body_crc != crc(seed, &bytes[FOOTER_HEADER_BYTES..]) {
            if window.lost.hit(self.position..self.position + footer.length) {
                return Err(damaged("contains an unreadable block"));
            }
            sometimes!("reopened-at-a-torn-footer");
            self.torn = true;
            return Ok(None);
        }
        let found = &bytes[FOOTER_HEADER_BYTES..];
        if found != expected {
            let other = self.corruption.reconcile_footer(&self.index, (&footer, found), (&body, &expected));
            body = other.map_err(|why| damaged(&why))?;
        }
        segment.sealed.set(Sealed { offset: self.position, footer }).expect("a segment is replayed once");
        self.index.sealed(&body);
        let (file, length) = (Arc::clone(&segment.file), padded(footer.length));
        self.last_written = vec![LastWritten { file, offset: self.position, length }];
        Ok(Some(footer))
    }

    /// Checks that the active segment has space for its footer. The writer reserves that space, but a corrupt frame
    /// changes the footer's contents.
    fn check_footer_space(&self) -> Result<(), OpenError> {
        let segment = self.index.segments.back().expect("it was just replayed");
        let listed =
            self.index.footer_bytes() + self.summaries.bytes() + segment.incarnations().len() * FOOTER_ITEM_BYTES;
        if self.position + padded((FOOTER_HEADER_BYTES + listed) as u64) <= segment.file.capacity {
            return Ok(());
        }
        Err(OpenError::Corrupt(format!("record {}: no space left for the segment footer", self.last_seq)))
    }

    /// Accepts an invalid record as torn, unless a later write proves that it was durable.
    fn check_torn(&mut self, window: &mut Window<'_>, seed: u32, why: &str) -> Result<(), OpenError> {
        if has_later_write(window, self.position + BLOCK, seed)? {
            let seq = self.last_seq + 1;
            return Err(OpenError::Corrupt(format!("record {seq}: {why}, but later writes show that it was durable")));
        }
        self.end_torn(why);
        Ok(())
    }

    /// Ends the journal at the current position.
    fn end_torn(&mut self, why: &str) {
        if why != "no header" {
            self.torn = true;
        }
        sometimes!(why != "no header", "reopened-at-a-torn-record");
        tracing::debug!(after = self.last_seq, why, "reached the end of the journal");
    }

    /// Checks the segments after the active one. A crash may have left such a segment with a header, but it must have
    /// no records.
    fn check_later<'a>(
        &self,
        active: &SegmentHeader,
        others: impl Iterator<Item = &'a Candidate>,
    ) -> Result<(), OpenError> {
        for Candidate { header, file } in others.filter(|c| c.header.use_number > active.use_number) {
            sometimes!("reopened-with-a-prepared-segment");
            let mut first = [0; RECORD_HEADER_BYTES];
            file.read_lossy(&mut first, BLOCK, &mut LostBlocks::default())?;
            if header.first_seq > self.last_seq + 1 || RecordHeader::decode(&first, header.seed()).is_some() {
                let (seq, later) = (self.last_seq, header.first_seq);
                return Err(OpenError::Corrupt(format!(
                    "journal ends at record {seq}, but a later segment starts at record {later}"
                )));
            }
        }
        Ok(())
    }
}

/// Whether any block from `at` on starts a record or footer of this segment use. Such a block proves that everything
/// before it was durable.
fn has_later_write(window: &mut Window<'_>, mut at: u64, seed: u32) -> Result<bool, OpenError> {
    while let Some(front) = window.bytes(at, RECORD_HEADER_BYTES as u64)? {
        if RecordHeader::decode(front, seed).is_some() || FooterHeader::decode(front, seed).is_some() {
            return Ok(true);
        }
        at += BLOCK;
    }
    Ok(false)
}

/// Reads and verifies a record. The inner error means that its header or directory is invalid.
fn read_record(
    window: &mut Window<'_>,
    position: u64,
    seed: u32,
    seq: u64,
) -> Result<Result<Record, &'static str>, OpenError> {
    let Some(front) = window.bytes(position, RECORD_HEADER_BYTES as u64)? else {
        return Ok(Err("unexpected end of file"));
    };
    let Some(header) = RecordHeader::decode(front, seed) else {
        return unreadable_front(window, position..position + BLOCK, seq, "no header");
    };
    let seed = body_seed(seed, header.incarnation);
    if header.seq != seq || header.front_bytes() > header.length {
        return Err(OpenError::Corrupt(format!("record {seq}: invalid header with sequence {}", header.seq)));
    }
    let corrupt = |why: &str| OpenError::Corrupt(format!("record {seq}: {why}"));
    let bytes = window.bytes(position, header.length)?.ok_or_else(|| corrupt("extends past the end of the file"))?;
    let directory = &bytes[RECORD_HEADER_BYTES..header.front_bytes() as usize];
    if crc(seed, directory) != header.directory_crc {
        return unreadable_front(window, position..position + header.front_bytes(), seq, "directory checksum mismatch");
    }
    let mut frames = Vec::with_capacity(header.frames as usize);
    let mut damage = None;
    for item in directory.as_chunks().0.iter().map(DirectoryItem::decode) {
        let end = u64::from(item.offset) + u64::from(item.length);
        if end > header.length {
            return Err(corrupt("frame extends past the end of the record"));
        }
        let bytes = &bytes[item.offset as usize..end as usize];
        let frame = Frame::decode(bytes, seed).and_then(|frame| frame::check_runs(&frame, bytes).map(|()| frame));
        match frame {
            Ok(frame) if frame.group == item.group => frames.push((item, Some(frame))),
            Ok(_) => return Err(corrupt("frame's group does not match the directory")),
            Err(FrameFault::Unsupported(why)) => {
                return Err(OpenError::Format(format!("record {seq}: {why}")));
            }
            Err(FrameFault::Corrupt(why)) => {
                damage = damage.or(Some(why));
                frames.push((item, None));
            }
        }
    }
    Ok(Ok(Record { header, frames, damage }))
}

/// Classifies an invalid header or directory: corrupt if a block is unreadable, otherwise possibly torn.
fn unreadable_front<T>(
    window: &Window<'_>,
    front: Range<u64>,
    seq: u64,
    why: &'static str,
) -> Result<Result<T, &'static str>, OpenError> {
    if window.lost.hit(front) {
        let why = format!("record {seq}: {why}; an unreadable block may have held a durable record");
        return Err(OpenError::Corrupt(why));
    }
    Ok(Err(why))
}

/// The recovered states, sorted by group.
pub(crate) fn states(groups: Vec<Folded>) -> Vec<GroupState> {
    groups.into_iter().map(|f| f.state).collect()
}

/// Converts the state from a group's row into a `Folded`, to which the effects of later journal frames are applied.
pub(crate) fn folded(state: GroupState, rows: Rows) -> Folded {
    Folded { state, rows, reset: false }
}
