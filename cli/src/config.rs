//! `longboat config`: checks a host's configuration file.

use clap::Subcommand;
use longboat::ConfigFile;
use std::error::Error;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Check a host's configuration file, without opening the host.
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
    if group.snapshot_entries == 0 {
        eprintln!("warning: group.snapshot_entries is 0, so logs grow until the application requests snapshots");
    }
    if json {
        let mut tables = serde_json::to_value(options)?;
        tables["host"] = serde_json::to_value(host)?;
        tables["group"] = serde_json::to_value(group)?;
        println!("{tables}");
    } else {
        let (id, address, peers) = (host.host_id, host.listen_address, host.peers.len());
        println!("{}: valid (host: {id}, address: {address}, peers: {peers})", path.display());
    }
    Ok(())
}
