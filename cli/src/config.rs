//! `longboat config`: checks a host's configuration file.

use crate::Outcome;
use crate::text::{Out, note};
use clap::Subcommand;
use longboat::ConfigFile;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Check a host's configuration file and the TLS files that it names, without opening the host.
    ///
    /// The check also fails for likely mistakes that a host only warns of, such as two peers at one address.
    Check {
        /// The TOML file.
        file: PathBuf,
        /// Print all settings, including defaults, as one line of JSON.
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(Config::Check { file: path, json }: Config) -> Outcome<()> {
    let file = ConfigFile::check(&path)?;
    let ConfigFile { host, options, .. } = &file;
    crate::serve::check_names(&path, &options.ranges)?;
    let expires = options.tls.as_ref().map(|tls| tls.check(host.host_id, host.deployment_id)).transpose()?;
    let (id, address) = (host.host_id, host.listen_address);
    let peers = host.peers.len() + options.discovery.peers.len();
    if address.port() == 0 && peers > 0 && !options.discovery.gossip {
        note("warning: host.listen_address has no fixed port, so the peers' files cannot name this host");
    }
    let tls = expires.map_or_else(|| "off".into(), |at| format!("until {}", humantime::format_rfc3339_seconds(at)));
    Out::with(|out| match json {
        true => out.json(&settings(file)?),
        false => {
            out.line(format!("{}: valid (host: {id}, address: {address}, peers: {peers}, TLS: {tls})", path.display()))
        }
    })
}

fn settings(ConfigFile { mut host, group, mut options, .. }: ConfigFile) -> serde_json::Result<serde_json::Value> {
    // Relative paths start at the file's directory, whose name need not be UTF-8.
    let tls = options.tls.iter_mut().flat_map(|tls| [&mut tls.ca_file, &mut tls.certificate_file, &mut tls.key_file]);
    for path in tls.chain([&mut host.data_dir]).chain(&mut host.journal_dir) {
        *path = path.to_string_lossy().into_owned().into();
    }
    let mut tables = serde_json::to_value(options)?;
    (tables["host"], tables["group"]) = (serde_json::to_value(host)?, serde_json::to_value(group)?);
    Ok(tables)
}
