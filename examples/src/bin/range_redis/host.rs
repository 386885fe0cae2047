//! Runs the server as a host, which must know the kind of its key space before it opens.
//!
//! A host takes the kind from its configuration or its data directory. A host without either begins with transactions,
//! as a new deployment does, and opens again if it finds that its peers have a plain key space. That guess is safe: a
//! name has only one key space, so the host can neither create a second key space nor get a replica of the wrong kind.

use crate::replicas::Replicas;
use crate::space::{Finder, Plain, Space};
use crate::{Options, Result, TIMEOUT, prepare, serve};
use longboat::{ConfigFile, NodeHost};
use longboat_ranges::{Kv, RangeStore, Ranges};
use longboat_txn::{Db, Transactional};
use signal_hook::consts::{SIGINT, SIGTERM};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Runtime;

/// The time between two surveys of the peers.
const SURVEY_PAUSE: Duration = Duration::from_millis(500);

/// Why a host has closed.
#[derive(Default)]
struct Causes {
    has_plain_peers: AtomicBool,
    is_signalled: Arc<AtomicBool>,
}

pub(crate) fn run(options: &Options, config: &Path) -> ExitCode {
    let causes = Arc::<Causes>::default();
    let code = run_once(options, config, &causes);
    if causes.has_plain_peers.load(Ordering::SeqCst) && !causes.is_signalled.load(Ordering::SeqCst) {
        return run_once(options, config, &causes);
    }
    code
}

fn run_once(options: &Options, config: &Path, causes: &Arc<Causes>) -> ExitCode {
    // The runtime outlives the host, so that the clients get their last replies.
    let mut runtime = None;
    longboat::serve(|| {
        let (host, started) = open(options, config, causes).map_err(|error| error as Box<dyn std::error::Error>)?;
        runtime = Some(started);
        Ok(host)
    })
}

fn open(options: &Options, config: &Path, causes: &Arc<Causes>) -> Result<(NodeHost, Runtime)> {
    let password = prepare(options)?;
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&causes.is_signalled))?;
    }
    let file = ConfigFile::load(config)?;
    let name = &options.space;
    let is_plain = causes.has_plain_peers.load(Ordering::SeqCst)
        || file.options.ranges.plain_key_spaces.contains(name)
        || RangeStore::is_stored::<Kv>(&file.host.data_dir, name)?;

    let store = RangeStore::new().split_bytes(options.split_bytes);
    let store = store.merge_delay(Duration::from_millis(options.merge_delay_ms));
    let store = if is_plain { store.space::<Kv>(name) } else { store.transactional(name) };
    // The store adds the other plain key spaces by itself.
    let others = file.options.ranges.key_spaces.iter().filter(|other| *other != name);
    let store = others.fold(store, |store, other| store.transactional(other));
    let host = NodeHost::builder(file.host).options(file.options).extension(store).open()?;

    let space = if is_plain {
        Space::Plain(Plain { kv: Ranges::new(&host, name)?, name: name.clone() })
    } else {
        let (host, name, causes) = (host.clone(), name.clone(), Arc::clone(causes));
        let db = Db::new(&host, &name)?;
        std::thread::Builder::new().name("redis-kind".into()).spawn(move || check_guess(&host, &name, &causes))?;
        Space::Transactional(db)
    };
    let runtime = serve(options, password, Finder::Known(space), Some(Replicas(host.clone())))?;
    Ok((host, runtime))
}

/// Surveys the hosts until the key space has a range with transactions, or a peer has it as a plain key space. In the
/// second case, closes the host. A survey needs no quorum, and a peer that does not answer decides nothing.
fn check_guess(host: &NodeHost, name: &str, causes: &Causes) {
    // The name of a key space's factory ends with the name of its machine, which is empty for `Kv`.
    let plain = format!("ranges.{name}");
    let transactional = format!("{plain}:txn");
    loop {
        if let Ok(layout) = host.cluster().layout().wait() {
            if layout.groups.values().any(|group| group.machine_type.as_ref() == Some(&transactional)) {
                return;
            }
            if layout.hosts.values().any(|peer| peer.machine_types.contains(&plain)) {
                tracing::info!(name, "the cluster's key space has no transactions, so the host opens again");
                causes.has_plain_peers.store(true, Ordering::SeqCst);
                // `longboat::serve` reports a failure.
                let _ = host.close(TIMEOUT);
                return;
            }
        }
        std::thread::sleep(SURVEY_PAUSE);
    }
}
