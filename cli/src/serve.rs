//! `longboat serve`: runs a host with ready-made key spaces.

use crate::Outcome;
use crate::kv::DEFAULT_SPACE;
use crate::text::Out;
use clap::{ArgGroup, Args};
use longboat::{ConfigFile, HostId, NodeHost};
use longboat_ranges::RangeStore;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("mode").required(true)))]
pub(crate) struct Serve {
    /// The host's configuration file, whose `ranges.key_spaces` names the key spaces.
    #[arg(long, value_name = "FILE", group = "mode")]
    config: Option<PathBuf>,
    /// Run a cluster of one host for development, on loopback and without TLS.
    #[arg(long, group = "mode")]
    dev: bool,
    /// For --dev: the directory that keeps the data between runs.
    // Not from the environment, which may name the directory of a real host.
    #[arg(long, value_name = "DIR", default_value = "longboat-data", conflicts_with = "config")]
    data_dir: PathBuf,
    /// For --dev: the loopback address of the endpoint. Port 0 takes any free port.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:7100", conflicts_with = "config")]
    listen: SocketAddr,
}

pub(crate) fn run(serve: &Serve) -> ExitCode {
    longboat::serve(|| serve.config.as_deref().map_or_else(|| open_dev(&serve.data_dir, serve.listen), open))
}

fn open(path: &Path) -> Outcome<NodeHost> {
    let file = ConfigFile::load(path)?;
    let lacks = |what, lines| Err(format!("{} {what}; add {lines}", path.display()).into());
    if file.options.ranges.key_spaces.is_empty() {
        return lacks("names no key space", "`key_spaces = [\"NAME\"]` under [ranges]. range_redis uses \"redis\"");
    }
    if !file.options.admin.enabled {
        return lacks("has no admin socket, which `longboat cluster init` needs", "`enabled = true` under [admin]");
    }
    Ok(RangeStore::new().open(file)?)
}

fn open_dev(data_dir: &Path, listen: SocketAddr) -> Outcome<NodeHost> {
    if !listen.ip().to_canonical().is_loopback() {
        return Err(format!("anyone who reaches {listen} could read or destroy the data; use --config with TLS").into());
    }
    let mut file = ConfigFile::default();
    (file.host.host_id, file.host.data_dir) = (HostId(1), data_dir.to_owned());
    (file.options.endpoint.listen_address, file.options.endpoint.insecure) = (Some(listen), true);
    file.options.admin.enabled = true;
    file.options.ranges.key_spaces = vec![DEFAULT_SPACE.to_owned()];
    let host = RangeStore::new().open(file)?;
    let advice = format!(
        "
Longboat is ready, with its data in {}. Ctrl-C stops it.
Every user of this machine can read and change that data through the endpoint.
In another terminal, type:

  export LONGBOAT_ENDPOINT={}
  longboat kv put boat long
  longboat kv get boat
  longboat cluster health
",
        data_dir.display(),
        host.endpoint_address().unwrap_or(listen),
    );
    Out::with(|out| advice.split('\n').try_for_each(|line| out.line(line)))?;
    Ok(host)
}
