//! Commands on paths that have control characters or are not UTF-8, and with a closed output.

use crate::{export, made, said};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;
use tempfile::TempDir;

/// `longboat` with the words of `line`, in which `@` stands for `name`.
fn command(dir: &TempDir, line: &str, name: &[u8]) -> Command {
    let word = |word: &str| word.split('@').map(str::as_bytes).collect::<Vec<_>>().join(name);
    let mut command = Command::new(env!("CARGO_BIN_EXE_longboat"));
    command.current_dir(dir).env("CLICOLOR_FORCE", "1");
    command.args(line.split(' ').map(|text| OsStr::from_bytes(&word(text)).to_owned()));
    command
}

/// A directory in which `name` holds a store, an export and a configuration file.
fn prepared(name: &[u8]) -> TempDir {
    let (dir, data) = (TempDir::new().unwrap(), made());
    let inner = dir.path().join(OsStr::from_bytes(name));
    fs::create_dir(&inner).unwrap();
    fs::rename(export(data.path(), dir.path()), inner.join("export")).unwrap();
    fs::rename(data.keep(), inner.join("data")).unwrap();
    fs::write(inner.join("host.toml"), "host = { host_id = 1, data_dir = 'data' }").unwrap();
    dir
}

#[test]
fn every_command_escapes_paths_and_prints_valid_json_for_them() {
    for name in [&b"a\x1b[2J\nforged\xc2\x9b\xe2\x80\xae"[..], b"caf\xe9\x1b[2J"] {
        let dir = prepared(name);
        for (line, code) in [
            ("snapshot verify @/export", 0),
            ("snapshot verify @/export --json", 0),
            ("snapshot verify @/none", 1),
            ("snapshot verify @/none --json", 1),
            ("snapshot inspect @/export", 0),
            ("snapshot inspect @/export --json", 0),
            ("snapshot export --data-dir @/data --host-id 1 --group 3 --allow-stale --to @", 0),
            ("snapshot export --data-dir @/data --host-id 1 --group 3 --allow-stale --to @ --json", 0),
            ("store inspect --data-dir @/data", 0),
            ("store verify --data-dir @/data", 0),
            ("config check @/host.toml", 0),
            ("config check @/host.toml --json", 0),
            ("cert init --hosts 1 --dir @/tls", 0),
            ("backup verify @", 1),
            ("status --data-dir @", 1),
            ("checkdisk @/none", 1),
            ("config check host.toml @", 2),
        ] {
            let output = command(&dir, line, name).output().unwrap();
            let said = said(&output);
            assert_eq!(output.status.code(), Some(code), "{line}: {said:?}");
            let is_raw = ["\x1b[2J", "\nforged", "\u{9b}", "\u{202e}"].iter().any(|raw| said.contains(raw));
            assert!(!is_raw && said.contains("[2J"), "{line}: {said:?}");
            if line.ends_with("--json") {
                let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
                let path = json["dir"].as_str().or(json["host"]["data_dir"].as_str()).unwrap();
                assert!(path.starts_with(&*String::from_utf8_lossy(name)), "{line}: {path:?}");
            }
        }
    }
}

#[test]
fn a_closed_pipe_changes_neither_the_work_nor_the_exit_code() {
    let dir = prepared(b"d");
    for (line, code) in [
        ("snapshot inspect @/export", 0),
        ("snapshot verify @/export @/none", 1),
        ("config check @/host.toml", 0),
        ("cert init --hosts 1,2 --dir @/tls", 0),
    ] {
        let (_, closed) = std::io::pipe().unwrap();
        let status = command(&dir, line, b"d").stdout(closed.try_clone().unwrap()).stderr(closed).status().unwrap();
        assert_eq!(status.code(), Some(code), "{line}");
    }
    assert_eq!(fs::read_dir(dir.path().join("d/tls")).unwrap().count(), 6);
}
