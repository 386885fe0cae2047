//! Finds settings that are each valid, but cannot be what the author of a configuration file meant.
//!
//! A host may still run with such settings, for example with a custom transport or a directory named `~`. So these
//! mistakes do not stop the file from loading. This module resolves no names and reads no files.

use crate::config::NodeHostConfig;
use crate::config::options::HostOptions;
use longboat_transport::discovery::Address;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

/// The dotted name of a field, and what is wrong with it.
pub(crate) type Mistake = (String, String);

/// Returns the likely mistakes. Relative paths in the settings must not have been resolved yet. A peer's field is
/// reported as `peers.ID`, without its table, since two tables can list peers.
pub(crate) fn find(host: &NodeHostConfig, options: &HostOptions) -> Vec<Mistake> {
    let mut mistakes = paths(host, options);
    mistakes.extend(peers(host, options));
    mistakes.extend(listeners(host, options));
    mistakes
}

fn listeners(host: &NodeHostConfig, options: &HostOptions) -> Vec<Mistake> {
    let (mut earlier, mut mistakes) = (vec![("host", host.listen_address)], Vec::new());
    for (table, address) in [("metrics", options.metrics.listen_address), ("endpoint", options.endpoint.listen_address)]
    {
        let Some(address) = address else { continue };
        if let Some((other, taken)) = earlier.iter().find(|(_, taken)| overlap(address, *taken)) {
            let why = format!("{address} clashes with {other}.listen_address, {taken}; use another port");
            mistakes.push((format!("{table}.listen_address"), why));
        }
        earlier.push((table, address));
    }
    mistakes
}

fn paths(host: &NodeHostConfig, options: &HostOptions) -> Vec<Mistake> {
    let tls = options.tls.as_ref();
    let paths = [
        ("host.data_dir", Some(&host.data_dir)),
        ("host.journal_dir", host.journal_dir.as_ref()),
        ("ranges.directory", options.ranges.directory.as_ref()),
        ("tls.ca_file", tls.map(|tls| &tls.ca_file)),
        ("tls.certificate_file", tls.map(|tls| &tls.certificate_file)),
        ("tls.key_file", tls.map(|tls| &tls.key_file)),
    ];
    let unexpanded = paths.into_iter().filter_map(|(field, path)| {
        let text = path?.to_str().filter(|text| !text.starts_with("./"))?;
        let sign =
            if text.starts_with('~') { '~' } else { (text.starts_with('$') || text.contains("${")).then_some('$')? };
        Some((
            field.to_owned(),
            format!("`{sign}` is not expanded; write the full path, or begin with ./ to keep the name"),
        ))
    });
    let mut mistakes: Vec<_> = unexpanded.collect();
    let here = Path::new(".");
    if host.journal_dir.as_ref().is_some_and(|journal| here.join(journal) == here.join(&host.data_dir)) {
        mistakes.push(("host.journal_dir".to_owned(), "must differ from data_dir, or be left out".to_owned()));
    }
    mistakes
}

fn peers(host: &NodeHostConfig, options: &HostOptions) -> Vec<Mistake> {
    let by_ip = host.peers.iter().map(|(id, address)| (*id, Address::from(*address)));
    let all = by_ip.chain(options.discovery.peers.clone());
    let advertised = options.discovery.advertised_address.as_ref().map(canonical);
    let mut seen = HashMap::new();
    let mistake = |(id, address): (_, Address)| {
        let dialled = canonical(&address);
        let first = *seen.entry(dialled.clone()).or_insert(id);
        let why = if first != id {
            format!("also the address of host {first}")
        } else if id == host.host_id {
            // A host may list itself as a peer, so that all hosts can use the same list.
            return None;
        } else if reaches(&dialled, host.listen_address) || advertised.as_ref() == Some(&dialled) {
            "this host's own address".to_owned()
        } else {
            options.metrics.listen_address.filter(|metrics| reaches(&dialled, *metrics))?;
            "this host's metrics address".to_owned()
        };
        Some((format!("peers.{id}"), format!("{address} is {why}")))
    };
    all.filter_map(mistake).collect()
}

/// Normalizes an address, so that addresses which lead to the same socket compare equal.
fn canonical(address: &Address) -> Address {
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, address.port()));
    match (address.socket_addr(), address.to_string().replace(".:", ":")) {
        (Some(at), _) if at.ip().to_canonical() == Ipv4Addr::UNSPECIFIED => loopback.into(),
        (Some(at), _) if at.ip().to_canonical().is_ipv4() => SocketAddr::new(at.ip().to_canonical(), at.port()).into(),
        (None, name) if name.starts_with("localhost:") => loopback.into(),
        (_, text) => text.parse().unwrap_or_else(|_| address.clone()),
    }
}

/// Whether dialling `address` certainly leads to a listener of this machine.
fn reaches(address: &Address, listener: SocketAddr) -> bool {
    address.socket_addr().is_some_and(|at| {
        overlap(at, listener) && (at.ip().is_loopback() || !listener.ip().to_canonical().is_unspecified())
    })
}

/// Whether two listeners would need the same port of the same interface.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |wide: IpAddr, ip: IpAddr| wide == ip || (wide.is_unspecified() && (wide.is_ipv6() || ip.is_ipv4()));
    let (one, other) = (a.ip().to_canonical(), b.ip().to_canonical());
    a.port() == b.port() && a.port() != 0 && (covers(one, other) || covers(other, one))
}
