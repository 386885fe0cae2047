//! A [`FileSystem`] in memory that keeps exactly what the trait's durability contract requires.

use longboat::{FileHandle, FileSystem};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

/// Maps names to positions in [`State::nodes`].
type Names = BTreeMap<OsString, usize>;

/// A directory or a file, as it is now and as of its last sync.
enum Node {
    Dir { names: Names, synced: Names },
    File { bytes: Vec<u8>, synced: Vec<u8>, dirty: Vec<Range<usize>> },
}

impl Node {
    fn dir(names: Names) -> Self {
        Self::Dir { synced: names.clone(), names }
    }

    fn file(bytes: Vec<u8>) -> Self {
        Self::File { synced: bytes.clone(), bytes, dirty: Vec::new() }
    }
}

struct State {
    /// The first node is the root. No node is ever freed, so handles outlive renames and removals.
    nodes: Vec<Node>,
    locked: BTreeSet<PathBuf>,
}

fn name_of(path: &Path) -> io::Result<&OsStr> {
    path.file_name().ok_or_else(|| ErrorKind::InvalidInput.into())
}

impl State {
    fn find(&mut self, path: &Path) -> io::Result<usize> {
        let Some(parent) = path.parent() else { return Ok(0) };
        self.names(parent)?.get(name_of(path)?).copied().ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn names(&mut self, dir: &Path) -> io::Result<&mut Names> {
        let node = self.find(dir)?;
        match &mut self.nodes[node] {
            Node::Dir { names, .. } => Ok(names),
            Node::File { .. } => Err(ErrorKind::NotADirectory.into()),
        }
    }

    fn link(&mut self, path: &Path, node: usize) -> io::Result<usize> {
        self.names(path.parent().ok_or(ErrorKind::InvalidInput)?)?.insert(name_of(path)?.to_owned(), node);
        Ok(node)
    }

    fn unlink(&mut self, path: &Path) -> io::Result<usize> {
        let names = self.names(path.parent().ok_or(ErrorKind::InvalidInput)?)?;
        names.remove(name_of(path)?).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn add(&mut self, path: &Path, node: Node) -> io::Result<usize> {
        if self.find(path).is_ok() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.nodes.push(node);
        self.link(path, self.nodes.len() - 1)
    }
}

#[derive(Clone)]
pub(crate) struct MemoryFs(Arc<Mutex<State>>);

impl MemoryFs {
    pub(crate) fn new() -> Self {
        Self::of(vec![Node::dir(Names::new())])
    }

    fn of(nodes: Vec<Node>) -> Self {
        Self(Arc::new(Mutex::new(State { nodes, locked: BTreeSet::new() })))
    }

    /// A copy without anything that has not been synced.
    pub(crate) fn after_power_loss(&self) -> Self {
        let durable = |node: &Node| match node {
            Node::Dir { synced, .. } => Node::dir(synced.clone()),
            Node::File { synced, .. } => Node::file(synced.clone()),
        };
        Self::of(self.state().nodes.iter().map(durable).collect())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }
}

impl FileSystem for MemoryFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        let missing: Vec<_> = dir.ancestors().filter(|dir| state.find(dir).is_err()).collect();
        missing.into_iter().rev().try_for_each(|dir| state.add(dir, Node::dir(Names::new())).map(drop))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        Ok(self.state().names(dir)?.keys().rev().cloned().collect())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        let node = self.state().add(path, Node::file(Vec::new()))?;
        Ok(Box::new(MemoryFile { fs: self.clone(), node }))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        let node = self.state().find(path)?;
        Ok(Box::new(MemoryFile { fs: self.clone(), node }))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.state().find(path).is_ok())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        let node = state.find(from)?;
        state.link(to, node)?;
        state.unlink(from).map(drop)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.state().unlink(path).map(drop)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.state().unlink(dir).map(drop)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        let node = state.find(dir)?;
        if let Node::Dir { names, synced } = &mut state.nodes[node] {
            synced.clone_from(names);
        }
        Ok(())
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn Send + Sync>> {
        if !self.state().locked.insert(dir.to_owned()) {
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(Lock { fs: self.clone(), dir: dir.to_owned() }))
    }
}

struct Lock {
    fs: MemoryFs,
    dir: PathBuf,
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.fs.state().locked.remove(&self.dir);
    }
}

struct MemoryFile {
    fs: MemoryFs,
    node: usize,
}

impl MemoryFile {
    /// Calls `access` with the current bytes, the synced bytes and the ranges in which they may differ.
    fn with<T>(&self, access: impl FnOnce(&mut Vec<u8>, &mut Vec<u8>, &mut Vec<Range<usize>>) -> T) -> io::Result<T> {
        match &mut self.fs.state().nodes[self.node] {
            Node::File { bytes, synced, dirty } => Ok(access(bytes, synced, dirty)),
            Node::Dir { .. } => Err(ErrorKind::IsADirectory.into()),
        }
    }
}

fn grow(bytes: &mut Vec<u8>, size: usize) {
    bytes.append(&mut vec![0; size.saturating_sub(bytes.len())]);
}

impl FileHandle for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        self.with(|bytes, _, _| bytes.len() as u64)
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let range = offset as usize..offset as usize + buf.len();
        let read = self.with(|bytes, _, _| bytes.get(range).map(|found| buf.copy_from_slice(found)))?;
        read.ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        let range = offset as usize..offset as usize + buf.len();
        self.with(|bytes, _, dirty| {
            grow(bytes, range.end);
            bytes[range.clone()].copy_from_slice(buf);
            dirty.push(range);
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.with(|bytes, synced, dirty| {
            grow(synced, bytes.len());
            dirty.drain(..).for_each(|range| synced[range.clone()].copy_from_slice(&bytes[range]));
        })
    }
}
