//! The store's metrics, and its settings in a configuration file.

use crate::support::*;
use longboat::{ConfigFile, HostId, NodeHost};
use longboat_ranges::Kv;
use testkit::{TIMEOUT, temp_dir, wait_for};

#[test]
fn metrics_show_the_store_its_ranges_the_health_and_the_last_backup() {
    let mut hosts = start(3, |_| manual_store(NEVER).rocksdb_options("write_buffer_size=256K"));
    let kv = create::<Kv>(&hosts, "kv", 3);
    fill(&kv, 0..200, 10_000);
    kv.split_at(key(100)).wait().unwrap();
    for (series, least) in [
        ("store_live_bytes", 1.9e6),
        ("store_table_bytes", 1e5),
        (r#"store_memory_bytes{part="cache"}"#, 1e4),
        (r#"store_cache_lookups_total{result="hit"}"#, 1.0),
        (r#"store_cache_lookups_total{result="miss"}"#, 1.0),
        (r#"ranges{state="serving"}"#, 2.0),
    ] {
        let read = || kv.put("z", "").wait().and_then(|()| kv.get(key(0)).wait()).is_ok();
        wait_for(series, || read() && metric(&hosts[1], series) >= Some(least));
    }

    assert_eq!(metric(&hosts[1], "last_backup_timestamp_seconds"), None);
    let dir = temp_dir();
    back_up_whole(&hosts, &dir.path().join("backup"));
    assert!(metric(&hosts[1], "last_backup_timestamp_seconds") > Some(1.7e9));

    wait_for("a check that passes", || hosts.iter().any(|host| metric(host, "cluster_healthy") == Some(1.0)));
    hosts.abort(3);
    let down = r#"cluster_findings{kind="host_down",severity="error"}"#;
    let has_failed = |host| (metric(host, "cluster_healthy"), metric(host, down)) == (Some(0.0), Some(1.0));
    wait_for("a check that fails", || hosts.iter().any(has_failed));
}

#[test]
fn the_file_replaces_the_settings_of_the_program() {
    let dir = temp_dir();
    let load = |ranges: &str| {
        let path = dir.path().join("host.toml");
        std::fs::write(&path, format!("[host]\nhost_id = 1\ndata_dir = 'data'\n[ranges]\n{ranges}")).unwrap();
        ConfigFile::load(path).map_err(|error| error.to_string())
    };
    let open = |file: ConfigFile| NodeHost::builder(file.host).options(file.options).extension(store()).open();
    assert!(load("merge_bytes = '3MiB'").unwrap_err().contains("host.toml:5: ranges.merge_bytes is 3145728"));
    assert!(load("split_byte = 5").unwrap_err().contains("did you mean `split_bytes`"));
    assert!(
        load("rocksdb_options = 'write_buffer_size=1.5G'").unwrap_err().contains("host.toml:5: ranges.rocksdb_options")
    );
    let refused = open(load("rocksdb_options = 'compression=best'").unwrap());
    assert!(refused.is_err_and(|error| error.to_string().contains("compression")));

    let host = open(load("split_bytes = '64KiB'\nmerge_delay_ms = '1h'\ndirectory = 'rows'").unwrap()).unwrap();
    let kv = kv(&host);
    kv.create([HostId(1)]).wait().unwrap();
    fill(&kv, 0..100, 1_000);
    wait_for("a split", || starts(&kv).len() > 1);
    assert!(dir.path().join("rows/CURRENT").exists() && !dir.path().join("data/ranges").exists());
    host.close(TIMEOUT).unwrap();
}
