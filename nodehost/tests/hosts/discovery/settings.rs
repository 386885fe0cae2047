//! The discovery options in a configuration file, their limits, and the `hosts` file.

use super::*;

const SAMPLE: &str = include_str!("../../../../testing/fuzz/corpus/config_file/discovery.toml");

fn load(text: &str) -> Result<ConfigFile, String> {
    let dir = temp_dir();
    let path = dir.path().join("host.toml");
    std::fs::write(&path, text).unwrap();
    ConfigFile::load(&path).map_err(|error| error.to_string().replace(path.to_str().unwrap(), ""))
}

#[test]
fn a_configuration_file_takes_names() {
    let file = load(SAMPLE).unwrap();
    let (discovery, name) = (file.options.discovery, |port| format!("localhost:{port}").parse::<Address>().unwrap());
    assert_eq!(file.host.peers, [(HostId(3), "127.0.0.1:7003".parse().unwrap())].into());
    assert_eq!(discovery.peers, [(HostId(2), name(7002)), (HostId(4), name(7004))].into());
    assert_eq!((discovery.seeds, discovery.advertised_address), (vec![name(7000)], Some(name(7001))));
    assert_eq!((discovery.gossip_interval_ms, &*discovery.metadata["limit_bytes"]), (2_000, "1KiB"));
}

#[test]
fn an_invalid_setting_is_reported_with_its_line() {
    for (from, to, expected) in [
        ("localhost:7002", "localhost", ":6: host.peers.2: an address must end with a port"),
        ("2 = ", "0 = ", ":6: host.peers.0: a host ID must not be zero"),
        ("localhost:7004", "10.0.0.256:1", ":19: discovery.peers.4: an address must start with"),
        ("localhost:7000", "tcp://localhost:1", ":12: discovery.seeds: an address must start with"),
        ("4 = ", "04 = ", ":19: discovery.peers.04: the key must be a host ID"),
        ("4 = ", "2 = ", ":6: host.peers.2: this host is also in discovery.peers"),
        ("4 = ", "3 = ", ":19: discovery.peers is 3=localhost:7004: this host is also in host.peers"),
        ("gossip = true", "gossip = false", ":10: discovery.gossip is false: must be true to use discovery.seeds"),
        ("insecure = true", "", ":10: discovery.gossip is true: needs TLS, or discovery.insecure"),
        ("localhost:7001", "0.0.0.0:1", ":13: discovery.advertised_address is 0.0.0.0:1: must not have"),
        ("west", "we\\nst", ":14: discovery.zone is invalid: must have 1 to 64 bytes"),
        ("1KiB", &"x".repeat(1_014), ":16: discovery.metadata is invalid: must have at most 32 entries and 1024"),
        ("\"2s\"", "1", ":15: discovery.gossip_interval_ms is 1: must be from 10 to 60000"),
    ] {
        let error = load(&SAMPLE.replacen(from, to, 1)).unwrap_err();
        assert!(error.starts_with(expected), "{to}: {error}");
    }
}

#[test]
fn a_wildcard_listen_address_needs_an_advertised_one() {
    let mut hosts = Deployment::new(false);
    let wildcard = "0.0.0.0:0".parse().unwrap();
    let error =
        hosts.try_open(1, |host| (host.config.listen_address, host.config.insecure) = (wildcard, true)).unwrap_err();
    assert!(matches!(error, OpenError::Config(error) if error.field == "discovery.advertised_address"));
    assert_eq!(std::fs::read_dir(&hosts.dirs[&1]).unwrap().count(), 0);
}

#[test]
fn a_failed_write_of_the_table_is_retried_and_a_corrupt_table_is_reported() {
    let mut hosts = Deployment::new(false);
    hosts.open(1, |_| {});
    let (file, obstacle) = (hosts.dirs[&1].path().join("hosts"), hosts.dirs[&1].path().join("hosts.tmp"));
    std::fs::create_dir(&obstacle).unwrap();
    hosts.join(2, 1);
    hosts.join(3, 1);
    hosts.expect_mesh(&[1, 2, 3]);
    assert!(matches!(hosts[1].retire_host(HostId(3)), Err(DiscoveryError::Io(_))));
    hosts.expect(2, 3, |host| host.retired);
    std::fs::remove_dir(&obstacle).unwrap();
    wait_for("table", || file.exists());

    hosts.close(1);
    std::fs::write(&file, &std::fs::read(&file).unwrap()[..20]).unwrap();
    let error = hosts.try_open(1, |_| {}).unwrap_err().to_string();
    assert!(error.contains(file.to_str().unwrap()) && error.contains("delete it"), "{error}");
    std::fs::remove_file(&file).unwrap();
    hosts.join(1, 2);
    hosts.expect(1, 3, |host| host.retired);
}
