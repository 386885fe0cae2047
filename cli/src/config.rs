//! `longboat config`: checks a host's configuration file.

use clap::Subcommand;
use longboat::{ConfigFile, TlsMode};
use std::error::Error;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Check a host's configuration file and the TLS files that it names, without opening the host.
    Check {
        /// The TOML file.
        file: PathBuf,
        /// Print all settings, including defaults, as one line of JSON.
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(Config::Check { file: path, json }: Config) -> Result<(), Box<dyn Error>> {
    let ConfigFile { host, group, options, .. } = ConfigFile::load(&path)?;
    let expires = options.tls.as_ref().map(|tls| tls.check(host.host_id, host.deployment_id)).transpose()?;
    let is_open = options.tls.as_ref().is_none_or(|tls| tls.mode != TlsMode::Require);
    if is_open && !host.listen_address.ip().to_canonical().is_loopback() {
        eprintln!("warning: {} accepts plaintext, so anyone who reaches it can act as a peer", host.listen_address);
    }
    if group.snapshot_entries == 0 {
        eprintln!("warning: group.snapshot_entries is 0, so logs grow until the application requests snapshots");
    }
    if json {
        let mut tables = serde_json::to_value(options)?;
        tables["host"] = serde_json::to_value(host)?;
        tables["group"] = serde_json::to_value(group)?;
        println!("{tables}");
    } else {
        let (id, address, peers) =
            (host.host_id, host.listen_address, host.peers.len() + options.discovery.peers.len());
        let tls = expires.map_or_else(|| "off".into(), |at| format!("until {}", humantime::format_rfc3339_seconds(at)));
        println!("{}: valid (host: {id}, address: {address}, peers: {peers}, TLS: {tls})", path.display());
    }
    Ok(())
}
