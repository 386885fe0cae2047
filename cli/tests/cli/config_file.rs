//! TOML configuration files, through the loader and `longboat config check`.

use crate::{run, said};
use longboat::{Compression, ConfigFile, HostId, NodeHost, OpenError, Threads};
use std::path::PathBuf;
use tempfile::TempDir;

const SAMPLE: &str = include_str!("../../../testing/fuzz/corpus/config_file/host.toml");

fn write(dir: &TempDir, bytes: impl AsRef<[u8]>) -> PathBuf {
    let path = dir.path().join("host.toml");
    std::fs::write(&path, bytes).unwrap();
    path
}

/// The error for a file, without its path.
fn error(bytes: impl AsRef<[u8]>) -> String {
    let dir = TempDir::new().unwrap();
    let path = write(&dir, bytes);
    ConfigFile::load(&path).unwrap_err().to_string().replace(path.to_str().unwrap(), "")
}

#[test]
fn units_peers_and_relative_paths_are_read_also_with_a_bom_and_crlf() {
    let dir = TempDir::new().unwrap();
    let file = ConfigFile::load(write(&dir, SAMPLE)).unwrap();
    assert_eq!((&file.host.data_dir, file.host.threads), (&dir.path().join("data"), Threads::Compact));
    assert_eq!((file.host.journal_bytes_max, file.host.snapshot_send_bytes_per_s), (2 << 30, 50_000_000));
    assert_eq!(file.host.peers[&HostId(3)], "[::1]:7003".parse().unwrap());
    assert_eq!((file.group.election_timeout_ms, file.group.snapshot_compression), (1_500, Compression::Zstd));
    assert_eq!((file.options.transport.bulk_queue_bytes_max, file.options.rocksdb.open_files_max), (64 << 20, 512));
    let windows = format!("\u{feff}{}", SAMPLE.replace('\n', "\r\n"));
    assert_eq!(ConfigFile::load(write(&dir, windows)).unwrap(), file);
}

#[test]
fn an_error_names_the_line_the_field_and_the_limit() {
    for (from, to, expected) in [
        ("\"2GiB\"", "\"2MiB\"", ":8: host.journal_bytes_max is 2097152: must be from 134217728 to"),
        ("\"2GiB\"", "\"2G\"", ":8: host.journal_bytes_max: \"2G\" must be a size in bytes"),
        ("\"2GiB\"", "\"2GiB/s\"", ":8: host.journal_bytes_max: \"2GiB/s\" must be a size in bytes"),
        ("\"2GiB\"", "-1", ":8: host.journal_bytes_max: invalid value"),
        ("50MB/s", "50Mb/s", ":9: host.snapshot_send_bytes_per_s: \"50Mb/s\" must be a size in bytes"),
        ("1.5s", "1500us", ":16: group.election_timeout_ms: \"1500us\" must be whole milliseconds"),
        ("1.5s", "50ms", ":16: group.election_timeout_ms is 50: must be above heartbeat_interval_ms, 100"),
        ("512", "1", ":25: rocksdb.open_files_max is 1: must be from 32 to 1048576"),
        ("threads", "thread", ":7: host.thread: unknown field `thread`, expected one of"),
        ("[rocksdb]", "[rocks]", ":24: rocks: unknown field `rocks`, expected one of"),
        ("3 = ", "02 = ", ":13: host.peers.02: the key must be a host ID"),
        ("3 = ", "2 = ", ":13: duplicate key"),
        (":7003", ":0", ":13: host.peers is 3=[::1]:0: a peer's port must not be zero"),
        ("[::1]:7003", "localhost", ":13: host.peers.3: an address must end with a port"),
        ("127.0.0.1:7001", "localhost:7001", ":6: host.listen_address: must be an IP address and a port"),
        ("snapshot_entries", "replica", ":18: group.replica: must not be set"),
        ("host_id = 1", "", ": host.host_id is not set, and so is 0: must not be zero"),
        ("1.5s", "50", ":16: group.election_timeout_ms is 50"),
        (
            "host_id = 1",
            "host_id =\u{a0}1",
            ":3: string values must be quoted, expected literal string; the line has a no-",
        ),
        ("host_id = 1", "host_id 1", ":3: "),
        ("threads", "\"\\u001b[2J\"", ":7: host.\\u{1b}[2J: unknown field `\\u{1b}[2J`"),
    ] {
        let changed = SAMPLE.replacen(from, to, 1);
        for text in [format!("\u{feff}{}", changed.replace('\n', "\r\n")), changed] {
            let error = error(text);
            assert!(error.starts_with(expected), "{to}: {error}");
        }
    }
}

#[test]
fn another_encoding_deep_nesting_and_an_oversized_file_are_refused() {
    let utf16: Vec<u8> = format!("\u{feff}{SAMPLE}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(error(utf16).starts_with(":1: the text is not UTF-8"));
    assert!(error(b"[host]\n# caf\xe9\n").starts_with(":2: the text is not UTF-8"));
    assert!(error(format!("a = {}", "[".repeat(100_000))).starts_with(":1: "));
    assert!(error(format!("{}a = 1", "a.".repeat(100_000))).len() < 1_000);
    assert!(error(vec![b'#'; (1 << 20) + 1]).ends_with("it is larger than 1048576 bytes"));
}

#[test]
fn check_prints_the_settings_or_the_error_and_creates_nothing() {
    let dir = TempDir::new().unwrap();
    let path = write(&dir, SAMPLE);
    let check = || run(&["config", "check", "--json", path.to_str().unwrap()]);
    let output = check();
    assert_eq!((output.status.code(), &output.stderr[..]), (Some(0), &b""[..]));
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["group"]["election_timeout_ms"], 1_500);
    assert_eq!(json["admission"]["backlog_ms_max"], 1_000);
    assert_eq!(json["transport"]["handshake_timeout_ms"], 5_000);
    assert!(!dir.path().join("data").exists());
    write(&dir, SAMPLE.replace("512", "1"));
    let output = check();
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(1), &b""[..]));
    assert!(String::from_utf8_lossy(&output.stderr).contains("host.toml:25: rocksdb.open_files_max is 1"));
}

#[test]
fn a_host_validates_its_options_and_passes_them_to_rocksdb() {
    let dir = TempDir::new().unwrap();
    let text =
        "host = { host_id = 1, data_dir = 'data' }\nrocksdb = { open_files_max = 77, write_buffer_bytes = '5MiB' }";
    let file = ConfigFile::load(write(&dir, text)).unwrap();
    let mut invalid = file.options.clone();
    invalid.transport.receive_queue_bytes_max = 0;
    let refused = NodeHost::builder(file.host.clone()).options(invalid).open();
    assert!(matches!(refused, Err(OpenError::Config(e)) if e.field == "transport.receive_queue_bytes_max"));
    assert!(!file.host.data_dir.exists());
    drop(NodeHost::builder(file.host).options(file.options).open().unwrap());
    let log = std::fs::read_to_string(dir.path().join("data/kv/LOG")).unwrap();
    assert!(log.contains("max_open_files: 77\n") && log.contains("write_buffer_size: 4194304\n"), "{log}");
}

#[test]
fn a_time_that_overflows_is_refused_in_a_file_and_in_a_flag() {
    for time in ["18446744073709551615s 1000ms", "18446744073709551615.5s500ms", "1s 18446744073709551614s 1000000us"] {
        let error = error(SAMPLE.replace("1.5s", time));
        assert!(error.starts_with(&format!(":16: group.election_timeout_ms: {time:?} must be whole")), "{error}");
        let output = run(&["status", "--data-dir", "none", "--timeout", time]);
        assert!(output.status.code() == Some(2) && said(&output).contains("must be a time"), "{}", said(&output));
    }
    let dir = TempDir::new().unwrap();
    let file = ConfigFile::load(write(&dir, SAMPLE.replace("1.5s", "1m30s 1 500 ms"))).unwrap();
    assert_eq!(file.group.election_timeout_ms, 91_500);
}

#[test]
fn a_wrong_type_is_described_in_the_terms_of_the_file() {
    for (from, to, expected) in [
        ("host_id = 1", "host_id = '1'", "expected a whole number that is not negative"),
        ("512", "5000000000", "expected a whole number from 0 to 4294967295"),
        ("\"2GiB\"", "1.5", r#"expected a size in bytes, such as 4096, "64MiB" or "1GB""#),
        ("\"1.5s\"", "-1", r#"expected whole milliseconds, such as 250, "250ms" or "10s""#),
        ("\"2GiB\"", "'99999999999999999999GB'", r#"must be a size in bytes, such as 4096, "64MiB" or "1GB""#),
        ("\"data\"", "5", "expected a path in quotes"),
        ("\"compact\"", "5", "expected one of the choices, in quotes"),
        ("# Host 1 of three.", "admin.enabled = 'yes'", "expected true or false"),
        ("# Host 1 of three.", "discovery.seeds = 'a:1'", "expected a list in brackets"),
        ("# Host 1 of three.", "admission = [5]", ":1: admission: must be a table, written as [admission]"),
        ("# Host 1 of three.", "tls = true", ":1: tls: must be a table, written as [tls]"),
        ("[rocksdb]", "[[rocksdb]]", ":24: rocksdb: must be a table, written as [rocksdb]"),
    ] {
        let error = error(SAMPLE.replacen(from, to, 1));
        assert!(error.ends_with(expected), "{to}: {error}");
    }
}

#[test]
fn the_nearest_key_is_suggested_for_a_misspelt_or_misplaced_one() {
    for (from, to, expected) in [
        ("election_timeout_ms", "election_timeout", "; did you mean `election_timeout_ms`?"),
        ("data_dir", "DataDir", "; did you mean `data_dir`?"),
        ("listen_address", "listen-adress", "; did you mean `listen_address`?"),
        ("[host.peers]", "[host.peer]", "; did you mean `peers`?"),
        ("[transport]", "[trasnport]", "; did you mean `transport`?"),
        ("zstd", "Zstd", "; did you mean `zstd`?"),
        ("deployment_id", "snapshot_entries", "; it belongs in [group]"),
        ("# Host 1 of three.", "host_id = 1", "; it belongs in [host]"),
        ("open_files_max", "colour", "`open_files_max`"),
    ] {
        let error = error(SAMPLE.replacen(from, to, 1));
        assert!(error.ends_with(expected), "{to}: {error}");
    }
}

/// Files with these mistakes have always loaded, and a host may be running on such a file, so only the check fails.
#[test]
fn check_refuses_clashing_addresses_and_shell_syntax_but_the_file_still_loads() {
    let (dir, top) = (TempDir::new().unwrap(), "# Host 1 of three.");
    let check = |changes: &[(&str, &str)]| {
        let path = write(&dir, changes.iter().fold(SAMPLE.to_owned(), |text, (from, to)| text.replacen(from, to, 1)));
        ConfigFile::load(&path).unwrap();
        let output = run(&["config", "check", path.to_str().unwrap()]);
        (output.status.code(), said(&output))
    };
    let (third, wildcard) = ("[::1]:7003", ("127.0.0.1:7001", "0.0.0.0:7001"));
    for (changes, expected) in [
        (&[(third, "127.0.0.1:7002")][..], ":13: host.peers.3: 127.0.0.1:7002 is also the address of host 2"),
        (&[(third, "[::ffff:127.0.0.1]:7002")], "also the address of host 2"),
        (&[(third, "B.example.:1"), ("127.0.0.1:7002", "b.example:1")], "also the address of host 2"),
        (&[(top, "discovery.peers.4 = '127.0.0.1:7002'")], ":1: discovery.peers.4: 127.0.0.1:7002 is also"),
        (&[(third, "127.0.0.1:7001")], ":13: host.peers.3: 127.0.0.1:7001 is this host's own address"),
        (&[wildcard, (third, "localhost:7001")], "this host's own address"),
        (&[(top, "discovery.advertised_address = 'a.example:1'"), (third, "a.example:1")], "this host's own address"),
        (&[(top, "metrics.listen_address = '127.0.0.1:7001'")], ":1: metrics.listen_address: 127.0.0.1:7001 clashes"),
        (&[(top, "metrics.listen_address = '0.0.0.0:7001'")], "clashes with host.listen_address"),
        (&[(top, "metrics.listen_address = '127.0.0.1:7002'")], "this host's metrics address"),
        (&[("\"data\"", "'~/d'")], ":5: host.data_dir: `~` is not expanded"),
        (&[("\"data\"", "'d'\njournal_dir = '${HOME}/j'")], ":6: host.journal_dir: `$` is not expanded"),
        (&[("\"data\"", "'d'\njournal_dir = './d/'")], ":6: host.journal_dir: must differ from data_dir"),
    ] {
        let (code, said) = check(changes);
        assert!(code == Some(1) && said.contains(expected), "{changes:?}: {said}");
    }
    for changes in [
        &[("[host.peers]", "[host.peers]\n1 = '127.0.0.1:7001'")][..],
        &[wildcard, ("\"data\"", "'d'\ninsecure = true"), (third, "192.0.2.3:7001")],
        &[(top, "metrics.listen_address = '127.0.0.2:7001'")],
        &[(top, "metrics.listen_address = '127.0.0.1:0'"), (":7001", ":0")],
        &[("\"data\"", "'./~/d'")],
    ] {
        let (code, said) = check(changes);
        assert_eq!(code, Some(0), "{changes:?}: {said}");
    }
}
