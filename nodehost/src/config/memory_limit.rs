//! Scales default memory budgets to the limit of the process: that of its control group, or a lower one from the
//! environment.

use super::ConfigError;
use super::file::parse_size;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Component, Path};
use std::sync::LazyLock;

/// The environment variable that sets a memory limit for the process.
pub(super) const VARIABLE: &str = "LONGBOAT_MEMORY_LIMIT";
const LIMIT_BYTES_MIN: u64 = 64 << 20;

/// The limit that [`VARIABLE`] sets. An empty value sets none.
static CHOSEN: LazyLock<Result<Option<u64>, ConfigError>> =
    LazyLock::new(|| parse_limit(&std::env::var_os(VARIABLE).unwrap_or_default().to_string_lossy()));

static LIMIT: LazyLock<Option<u64>> =
    LazyLock::new(|| read_limit(Path::new("/")).into_iter().chain(CHOSEN.clone().unwrap_or(None)).min());

/// Makes the hosts of this process release the allocator's free memory when the process nears its memory limit.
pub(crate) fn watch_heap() {
    // Version 1 of cgroups reports "no limit" as a number near 2^63, so ignore such a number.
    LIMIT.filter(|limit| *limit < 1 << 60).into_iter().for_each(longboat_io::heap::set_limit);
}

fn parse_limit(text: &str) -> Result<Option<u64>, ConfigError> {
    let bytes = text.parse().ok().or_else(|| parse_size(text)).filter(|bytes| *bytes >= LIMIT_BYTES_MIN);
    let limit = "must be a size of at least 64 MiB, such as 512MiB or 2GB";
    super::check(text.is_empty() || bytes.is_some(), VARIABLE, format!("{text:?}"), limit).map(|()| bytes)
}

/// Checks that the memory limit in the environment variable is valid.
pub(super) fn validate() -> Result<(), ConfigError> {
    CHOSEN.clone().map(drop)
}

/// Returns the memory limit divided by `divisor`, clamped to `bytes`. Without a limit, returns the end of `bytes`.
pub fn share(divisor: u64, bytes: RangeInclusive<u64>) -> u64 {
    share_of(*LIMIT, divisor, bytes)
}

fn share_of(limit: Option<u64>, divisor: u64, bytes: RangeInclusive<u64>) -> u64 {
    (limit.unwrap_or(u64::MAX) / divisor).clamp(*bytes.start(), *bytes.end())
}

/// The files of a cgroup that hold a limit, each with the text before its number. A process above `memory.high` is
/// throttled almost to a halt.
const V2_LIMITS: [(&str, &str); 2] = [("memory.max", ""), ("memory.high", "")];
/// The same files in version 1. `memory.stat` also covers the ancestor cgroups that a container cannot see.
const V1_LIMITS: [(&str, &str); 2] = [("memory.limit_in_bytes", ""), ("memory.stat", "hierarchical_memory_limit ")];

/// Returns the lowest limit of the process's cgroup and its ancestors, from the files under `root`.
fn read_limit(root: &Path) -> Option<u64> {
    // Decode lossily, so that one path that is not UTF-8 does not make the whole file unreadable.
    let read = |name| fs::read(root.join(name)).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let (cgroups, mounts) = (read("proc/self/cgroup")?, read("proc/self/mountinfo")?);
    mounts.lines().filter_map(|mount| limit_in_mount(root, mount, &cgroups)).min()
}

/// `mount` is a line of `/proc/self/mountinfo`, and `cgroups` the text of `/proc/self/cgroup`.
fn limit_in_mount(root: &Path, mount: &str, cgroups: &str) -> Option<u64> {
    let has = |list: &str, name| list.split(',').any(|item| item == name);
    let (place, file_system) = mount.split_once(" - ")?;
    let (controller, files) = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => ("", V2_LIMITS),
        ["cgroup", _, options] if has(options, "memory") => ("memory", V1_LIMITS),
        _ => return None,
    };
    let mut memberships = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, cgroup) = memberships.find(|(controllers, _)| has(controllers, controller))?;
    let mut paths = place.split(' ').skip(3).map(|path| path.replace("\\040", " ").replace("\\134", "\\"));
    let (mounted_cgroup, mount_point) = (paths.next()?, paths.next()?);
    // A container may have mounted only its own part of the hierarchy.
    let cgroup = Path::new(cgroup).strip_prefix(mounted_cgroup).ok()?;
    if cgroup.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    let mount_point = root.join(mount_point.trim_start_matches('/'));
    // Without a limit, version 2 has the word `max`, and version 1 a number near 2^63.
    let limit = |cgroup: &Path, (file, prefix): (&str, &str)| {
        let text = fs::read_to_string(mount_point.join(cgroup).join(file)).ok()?;
        text.lines().find_map(|line| line.strip_prefix(prefix)?.trim().parse().ok())
    };
    cgroup.ancestors().flat_map(|cgroup| files.map(|file| limit(cgroup, file))).flatten().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "42 36 0:38 / /cg rw,relatime shared:9 - cgroup2 cgroup2 rw,nsdelegate\n";
    const V1: &str = "37 36 0:33 / /cpu rw - cgroup cgroup rw,cpu\n40 36 0:36 / /cg rw - cgroup cgroup rw,memory\n";

    /// Returns the size in MiB of a budget that may range from 16 MiB to 1 GiB, if the cgroup mount contains the files
    /// in `limits`.
    fn mebibytes(mounts: &str, cgroups: &str, limits: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().expect("a temporary directory");
        let process = [("proc/self/mountinfo".to_owned(), mounts), ("proc/self/cgroup".to_owned(), cgroups)];
        for (name, text) in limits.iter().map(|(name, text)| (format!("cg/{name}"), *text)).chain(process) {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("it is under the root")).expect("created");
            fs::write(path, text).expect("written");
        }
        share_of(read_limit(root.path()), 8, 16 << 20..=1 << 30) >> 20
    }

    #[test]
    fn the_lowest_limit_of_the_cgroup_and_its_ancestors_applies() {
        assert_eq!(mebibytes(V2, "0::/\n", &[("memory.max", "536870912\n")]), 64);
        let nested = [("a/memory.max", "1073741824\n"), ("a/b/memory.max", "max\n"), ("c/memory.max", "1\n")];
        assert_eq!(mebibytes(V2, "0::/a/b\n", &nested), 128);
        let nested = [("a/memory.limit_in_bytes", "2147483648\n"), ("a/b/memory.limit_in_bytes", "536870912\n")];
        assert_eq!(mebibytes(&format!("{V1}{V2}"), "5:cpu:/c\n4:memory:/a/b\n0::/\n", &nested), 64);
        assert_eq!(mebibytes(V2, "0::/\n", &[("memory.max", "4096\n")]), 16);
    }

    #[test]
    fn the_environment_has_a_size_or_nothing() {
        let parsed = ["", "512MiB", "1GB", "67108864"].map(|text| parse_limit(text).expect("valid"));
        assert_eq!(parsed, [None, Some(512 << 20), Some(1_000_000_000), Some(64 << 20)]);
        for text in ["512M", "512", "0", "max", "-1GiB"] {
            assert!(parse_limit(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_container_sees_its_own_cgroup_at_the_mount_point() {
        let mounts = "40 36 0:36 /docker/a\\040b /cg ro - cgroup cgroup rw,memory\n";
        let limits = [("memory.limit_in_bytes", "536870912\n")];
        assert_eq!(mebibytes(mounts, "4:memory:/docker/a b\n", &limits), 64);
        assert_eq!(mebibytes(mounts, "4:memory:/docker/other\n", &limits), 1024);
    }

    #[test]
    fn the_limit_of_a_hidden_ancestor_applies() {
        let stat = "cache 4096\nhierarchical_memory_limit 536870912\nhierarchical_memsw_limit 4096\n";
        let limits = [("memory.limit_in_bytes", "9223372036854771712\n"), ("memory.stat", stat)];
        assert_eq!(mebibytes(V1, "4:memory:/\n", &limits), 64);
    }

    #[test]
    fn the_throttling_limit_applies_if_it_is_lower() {
        let limits = |high| [("a/b/memory.max", "1073741824\n"), ("a/memory.high", high)];
        let shares = ["536870912\n", "2147483648\n", "max\n"].map(|high| mebibytes(V2, "0::/a/b\n", &limits(high)));
        assert_eq!(shares, [64, 128, 128]);
    }

    #[test]
    fn without_a_readable_limit_the_default_stays() {
        assert_eq!(mebibytes(V2, "0::/\n", &[("memory.max", "max\n")]), 1024);
        assert_eq!(mebibytes(V1, "4:memory:/\n", &[("memory.limit_in_bytes", "9223372036854771712\n")]), 1024);
        assert_eq!(mebibytes(V2, "0::/../other\n", &[("memory.max", "4096\n")]), 1024);
        assert_eq!(mebibytes(V2, "0::/a\n", &[]), 1024);
        assert_eq!(mebibytes("garbage - cgroup2\n", "0::/\ngarbage", &[]), 1024);
    }
}
