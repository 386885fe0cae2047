//! `longboat serve`: runs a host with ready-made key spaces.

use crate::Outcome;
use crate::kv::DEFAULT_SPACE;
use crate::text::Out;
use clap::builder::ArgPredicate;
use clap::{ArgGroup, Args};
use longboat::{ConfigFile, NodeHost, RangeOptions};
use longboat_ranges::{Kv, RangeStore};
use longboat_txn::Transactional;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Follows an error of `--dev`, whose text may name a setting of the configuration file.
const DEV_FLAGS: &str =
    "with --dev, use --data-dir and --listen, and list all key spaces as in --space default,redis --plain-space old";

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
    // This value is not read from the environment, which may name the directory of a real host.
    #[arg(long, value_name = "DIR", default_value = "longboat-data", conflicts_with = "config")]
    data_dir: PathBuf,
    /// For --dev: the loopback address of the endpoint. Port 0 takes any free port.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:7100", conflicts_with = "config")]
    listen: SocketAddr,
    /// For --dev: the key spaces with transactions, with commas between them. List all that the directory already has.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = DEFAULT_SPACE, conflicts_with = "config")]
    #[arg(default_value_if("plain_space", ArgPredicate::IsPresent, None))]
    space: Vec<String>,
    /// For --dev: the key spaces without transactions. With this option, --space has no default.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with = "config")]
    plain_space: Vec<String>,
}

pub(crate) fn run(serve: &Serve) -> ExitCode {
    longboat::serve(|| serve.config.as_deref().map_or_else(|| open_dev(serve), open))
}

fn open(path: &Path) -> Outcome<NodeHost> {
    let file = ConfigFile::load(path)?;
    let lacks = |what, lines| Err(format!("{} {what}; add {lines}", path.display()).into());
    let ranges = &file.options.ranges;
    check_names(path, ranges)?;
    if ranges.key_spaces.is_empty() && ranges.plain_key_spaces.is_empty() {
        return lacks("names no key space", "`key_spaces = [\"NAME\"]` under [ranges]. range_redis uses \"redis\"");
    }
    if !file.options.admin.enabled {
        return lacks("has no admin socket, which `longboat cluster init` needs", "`enabled = true` under [admin]");
    }
    Ok(store_with(&ranges.key_spaces).open(file)?)
}

/// Fails if the file at `path` names a key space twice, which would leave the kind of the key space in doubt.
pub(crate) fn check_names(path: &Path, ranges: &RangeOptions) -> Outcome<()> {
    let mut seen = BTreeSet::new();
    let Some(name) = ranges.key_spaces.iter().chain(&ranges.plain_key_spaces).find(|name| !seen.insert(*name)) else {
        return Ok(());
    };
    let remedy = "list it once, in ranges.key_spaces for transactions or in ranges.plain_key_spaces for none";
    Err(format!("{} names the key space {name:?} twice; {remedy}", path.display()).into())
}

fn store_with(transactional: &[String]) -> RangeStore {
    transactional.iter().fold(RangeStore::new(), |store, name| store.transactional(name))
}

fn open_dev(Serve { data_dir, listen, space, plain_space, .. }: &Serve) -> Outcome<NodeHost> {
    let store = plain_space.iter().fold(store_with(space), |store, name| store.space::<Kv>(name));
    let host = store.open_dev_at(data_dir, *listen);
    let host = host.map_err(|error| format!("{error} ({DEV_FLAGS})"))?;
    let first = space.iter().chain(plain_space).next().filter(|name| *name != DEFAULT_SPACE);
    let space = first.map_or_else(String::new, |name| format!(" LONGBOAT_SPACE={name}"));
    let advice = format!(
        "
Longboat is ready, with its data in {}. Ctrl-C stops it.
Every user of this machine can read and change that data through the endpoint.
In another terminal, type:

  export LONGBOAT_ENDPOINT={}{space}
  longboat kv put boat long
  longboat kv get boat
  longboat cluster health
",
        data_dir.display(),
        host.endpoint_address().unwrap_or(*listen),
    );
    Out::with(|out| advice.split('\n').try_for_each(|line| out.line(line)))?;
    Ok(host)
}
