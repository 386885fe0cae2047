//! The manifest's format.

use longboat::*;
use testkit::*;

const FIXTURE: &[u8] = include_bytes!("../../../../testing/fuzz/corpus/backup_manifest/version-1");
const FIXTURE_2: &[u8] = include_bytes!("../../../../testing/fuzz/corpus/backup_manifest/version-2");

fn decode(bytes: &[u8]) -> Result<BackupManifest, String> {
    let dir = temp_dir();
    std::fs::write(dir.path().join("manifest"), bytes).unwrap();
    inspect_backup(&dir).map_err(|error| error.to_string()).inspect_err(|error| super::assert_names(error, &dir))
}

#[test]
fn the_version_1_manifest_is_read() {
    let manifest = decode(FIXTURE).expect("valid");
    assert_eq!((manifest.id, manifest.host, manifest.bytes()), (0x5f0c_9d2e_41b7_a386, HostId(1), 4308));
    let groups: Vec<_> = manifest.groups.iter().map(|g| (g.group.0, g.epoch.0, g.index.0, g.stale)).collect();
    assert_eq!(groups, [(1, 1, 416, false), (2, 3, 17, true)]);
    assert_eq!((manifest.skipped[0].group, manifest.skipped[0].cause), (GroupId(3), SkipCause::Witness));
}

#[test]
fn the_version_2_manifest_is_read() {
    let manifest = decode(FIXTURE_2).expect("valid");
    assert_eq!(super::causes(&manifest), [(2, SkipCause::Elsewhere), (3, SkipCause::Missing), (4, SkipCause::Added)]);
    assert_eq!((manifest.bytes(), manifest.unreachable), (4096, vec![HostId(4), HostId(5)]));
}

#[test]
fn the_version_4_manifest_says_that_it_is_one_moment() {
    let fixture = include_bytes!("../../../../testing/fuzz/corpus/backup_manifest/version-4");
    assert_eq!([&fixture[..], FIXTURE_2].map(|bytes| decode(bytes).expect("valid").consistent), [true, false]);
}

#[test]
fn a_changed_or_truncated_manifest_is_rejected() {
    for at in 0..FIXTURE.len() {
        let mut flipped = FIXTURE.to_vec();
        flipped[at] ^= 1 << (at % 8);
        assert!(decode(&flipped).is_err() && decode(&FIXTURE[..at]).is_err(), "{at}");
    }
}

#[test]
fn an_invalid_manifest_with_a_valid_checksum_is_rejected() {
    let (_, body) = str::from_utf8(FIXTURE).expect("UTF-8").split_once('\n').expect("two lines");
    for (version, from, to, expected) in [
        (5, "", "", "unsupported version 5"),
        (4, "\"groups\"", "\"consistent\":true,\"groups\"", "has a stale export"),
        (1, "\"witness\"", "\"elsewhere\"", "the contents of version 2"),
        (1, "\"group\":3", "\"group\":2", "group 2 is listed twice"),
        (1, "\"group\":1", "\"group\":9", "not sorted"),
        (1, "a witness", "\\u001b[2J", "control characters"),
        (1, "\"host\"", "\"\\u001b\"", "unknown field"),
        (1, "\"started_unix_s\":", "\"started_unix_s\":999", "after the year 9999"),
    ] {
        let body = body.replacen(from, to, 1);
        let file = format!("longboat-backup {version} {:08x}\n{body}", longboat_raft::crc::crc32c(0, body.as_bytes()));
        let error = decode(file.as_bytes()).expect_err(expected);
        assert!(error.contains(expected) && !error.contains(char::is_control), "{error:?}");
    }
}

#[test]
fn an_oversized_manifest_is_rejected() {
    let dir = temp_dir();
    std::fs::File::create(dir.path().join("manifest")).unwrap().set_len((256 << 20) + 1).unwrap();
    assert!(inspect_backup(&dir).unwrap_err().to_string().contains("exceeds the limit"));
}
