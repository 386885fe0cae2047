//! The simulated directory tree, both current and durable.
//!
//! A change to a directory's entries is durable once the directory is synced. Until then a power loss keeps or drops
//! each change independently.
//! An entry is lost if its directory is lost.

use super::chance;
use longboat_raft::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};

/// The separator in a [`Name`]. It occurs in no file name and sorts first, so paths sort by component.
const SEPARATOR: char = '\0';

/// A path, in a form that is quick to compare.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Name(String);

impl Name {
    fn of(path: &Path) -> Self {
        let mut name = String::with_capacity(path.as_os_str().len() + 1);
        for part in path.components() {
            if !name.is_empty() {
                name.push(SEPARATOR);
            }
            name.push_str(&part.as_os_str().to_string_lossy());
        }
        Self(name)
    }

    fn path(&self) -> PathBuf {
        self.0.split(SEPARATOR).collect()
    }

    fn last(&self) -> &str {
        self.0.rsplit(SEPARATOR).next().expect("rsplit yields at least one item")
    }

    fn parent(&self) -> Option<&str> {
        match self.0.rsplit_once(SEPARATOR) {
            Some((parent, _)) => Some(parent),
            None => (!is_root(&self.0)).then_some(""),
        }
    }

    /// Whether this name is `above` or one of its descendants.
    fn is_in(&self, above: &str) -> bool {
        self.rest_after(above).is_some()
    }

    /// The rest of the name after `above`, including the separator.
    fn rest_after(&self, above: &str) -> Option<&str> {
        let rest = self.0.strip_prefix(above)?;
        (rest.is_empty() || above.is_empty() || rest.starts_with(SEPARATOR)).then_some(rest)
    }
}

impl std::borrow::Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// A root has no parent and always exists.
fn is_root(name: &str) -> bool {
    name.is_empty() || name == "/"
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Node {
    Dir,
    File(u64),
}

type Names = BTreeMap<Name, Node>;

#[derive(Clone, Debug)]
enum Change {
    Make(Name, Node),
    Remove(Name),
    Rename(Name, Name, Node),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Tree {
    names: Names,
    durable: Names,
    /// The changes to `names` that are not durable yet, in order.
    pending: Vec<Change>,
}

/// `above` and its descendants, which are adjacent in sort order.
fn below<'n>(names: &'n Names, above: &'n str) -> impl Iterator<Item = &'n Name> {
    let from = (Bound::Included(above), Bound::Unbounded);
    names.range::<str, _>(from).map(|(name, _)| name).take_while(move |name| name.is_in(above))
}

impl Change {
    fn apply(&self, names: &mut Names) {
        match self {
            Self::Make(name, node) => {
                names.insert(name.clone(), *node);
            }
            Self::Remove(name) => {
                for name in below(names, &name.0).cloned().collect::<Vec<_>>() {
                    names.remove(&name);
                }
            }
            Self::Rename(from, to, node) => {
                let below: Vec<_> = below(names, &from.0).cloned().collect();
                for name in below {
                    let node = names.remove(&name).expect("just listed");
                    let rest = name.rest_after(&from.0).expect("the name is a descendant");
                    names.insert(Name(format!("{}{rest}", to.0)), node);
                }
                // Insert `to` last, because `from` may still name an earlier file whose removal was lost.
                names.insert(to.clone(), *node);
            }
        }
    }

    /// Whether the change removed or renamed `dir` or an ancestor. If so, the current `dir` was created later.
    fn removes(&self, dir: &Name) -> bool {
        match self {
            Self::Make(..) => false,
            Self::Remove(name) | Self::Rename(name, ..) => dir.is_in(&name.0),
        }
    }

    /// Whether syncing this directory makes the change durable.
    fn is_of(&self, dir: &Name) -> bool {
        let is_in = |name: &Name| name.parent() == Some(&dir.0);
        match self {
            Self::Make(name, _) | Self::Remove(name) => is_in(name),
            Self::Rename(from, to, _) => is_in(from) || is_in(to),
        }
    }
}

impl Tree {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.names);
        self.pending.push(change);
    }

    fn is_dir(&self, name: &str) -> bool {
        is_root(name) || self.names.get(name) == Some(&Node::Dir)
    }

    fn expect_parent(&self, name: &Name) -> io::Result<()> {
        let there = name.parent().is_some_and(|p| self.is_dir(p));
        if there { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    pub(super) fn exists(&self, path: &Path) -> bool {
        self.has(&Name::of(path))
    }

    fn has(&self, name: &Name) -> bool {
        is_root(&name.0) || self.names.contains_key(name)
    }

    pub(super) fn file(&self, path: &Path) -> io::Result<u64> {
        match self.names.get(&Name::of(path)) {
            Some(Node::File(id)) => Ok(*id),
            Some(Node::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    pub(super) fn make_file(&mut self, path: &Path, id: u64) -> io::Result<()> {
        let name = Name::of(path);
        self.expect_parent(&name)?;
        if self.has(&name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.change(Change::Make(name, Node::File(id)));
        Ok(())
    }

    pub(super) fn make_dirs(&mut self, path: &Path) -> io::Result<()> {
        let name = Name::of(path);
        if self.is_dir(&name.0) {
            return Ok(());
        }
        if self.has(&name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if let Some(parent) = path.parent() {
            self.make_dirs(parent)?;
        }
        self.change(Change::Make(name, Node::Dir));
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (Name::of(from), Name::of(to));
        let node = *self.names.get(&from).ok_or(io::ErrorKind::NotFound)?;
        self.expect_parent(&to)?;
        if self.is_dir(&to.0) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        self.change(Change::Rename(from, to, node));
        Ok(())
    }

    pub(super) fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        self.file(path)?;
        self.change(Change::Remove(Name::of(path)));
        Ok(())
    }

    pub(super) fn remove_dir(&mut self, path: &Path) {
        let name = Name::of(path);
        if self.names.contains_key(&name) {
            self.change(Change::Remove(name));
        }
    }

    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let dir = Name::of(path);
        if !self.is_dir(&dir.0) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let below = below(&self.names, &dir.0).filter(|name| name.parent() == Some(&dir.0));
        Ok(below.map(|name| PathBuf::from(name.last())).collect())
    }

    /// Makes this directory's changes durable. Returns whether any of the changes removed a name.
    pub(super) fn sync(&mut self, dir: &Path) -> io::Result<bool> {
        let dir = Name::of(dir);
        if !self.is_dir(&dir.0) {
            return Err(io::ErrorKind::NotFound.into());
        }
        // First apply removals of earlier directories with this name, or those removals would later remove the entries
        // synced now.
        let mut removed = false;
        for change in self.pending.extract_if(.., |c| c.removes(&dir)) {
            change.apply(&mut self.durable);
            removed = true;
        }
        for change in self.pending.extract_if(.., |c| c.is_of(&dir)) {
            change.apply(&mut self.durable);
            removed |= !matches!(change, Change::Make(..));
        }
        Ok(removed)
    }

    pub(super) fn power_loss(&mut self, rng: &mut Rng, survives: u64) {
        for change in self.pending.drain(..) {
            if chance(rng, survives) {
                change.apply(&mut self.durable);
            }
        }
        // Parents sort before their children, so one pass drops all orphans.
        let mut reachable = Names::new();
        for (name, node) in std::mem::take(&mut self.durable) {
            let above = name.parent().is_none_or(|above| is_root(above) || reachable.get(above) == Some(&Node::Dir));
            if above {
                reachable.insert(name, node);
            }
        }
        self.names.clone_from(&reachable);
        self.durable = reachable;
    }

    /// The files that have a name now, or could have one after a power loss.
    pub(super) fn files(&self) -> BTreeSet<u64> {
        let pending = self.pending.iter().filter_map(|c| match c {
            Change::Make(_, node) | Change::Rename(_, _, node) => Some(node),
            Change::Remove(_) => None,
        });
        let nodes = self.names.values().chain(self.durable.values()).chain(pending);
        nodes.filter_map(|n| if let Node::File(id) = n { Some(*id) } else { None }).collect()
    }

    pub(super) fn file_names(&self) -> Vec<PathBuf> {
        self.names.iter().filter(|(_, n)| matches!(n, Node::File(_))).map(|(name, _)| name.path()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_removal_does_not_delete_newer_durable_names() {
        let mut tree = Tree::default();
        let (dir, file, done) = (Path::new("a/x.tmp"), Path::new("a/x.tmp/f"), Path::new("a/x"));
        tree.make_dirs(dir).expect("made");
        tree.sync(Path::new("")).expect("synced");
        tree.sync(Path::new("a")).expect("synced");
        tree.remove_dir(dir);
        tree.make_dirs(dir).expect("made");
        tree.make_file(file, 1).expect("made");
        tree.sync(dir).expect("synced");
        tree.rename(dir, done).expect("renamed");
        tree.sync(Path::new("a")).expect("synced");
        tree.power_loss(&mut Rng::new(1), 0);
        assert_eq!(tree.file(Path::new("a/x/f")).expect("the file was synced before the rename"), 1);
    }

    #[test]
    fn a_rename_never_publishes_an_earlier_file_of_the_same_name() {
        let (next, done) = (Path::new("next"), Path::new("done"));
        for seed in 0..100 {
            let mut tree = Tree::default();
            tree.make_file(next, 1).expect("made");
            tree.remove_file(next).expect("removed");
            tree.make_file(next, 2).expect("made");
            tree.rename(next, done).expect("renamed");
            tree.power_loss(&mut Rng::new(seed), 128);
            assert_ne!(tree.file(done).ok(), Some(1), "seed {seed}");
        }
    }
}
