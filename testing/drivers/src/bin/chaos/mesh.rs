//! The links of hosts on loopback: a proxy for each direction between two hosts, and a proxy before each endpoint.

use crate::proxy::{LinkFaults, Proxy};
use longboat_drivers::Result;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use testkit::process::free_addresses;

pub(crate) struct Mesh {
    proxies: BTreeMap<(usize, usize), Proxy>,
    pub(crate) endpoints: Vec<Proxy>,
}

impl Mesh {
    /// Starts the proxies, and writes `host-ID.toml` for each host into `dir`. Each file ends with `tables`.
    pub(crate) fn start(dir: &Path, hosts: usize, tables: &str) -> Result<Self> {
        let listen = free_addresses(2 * hosts)?;
        let mut mesh = Self { proxies: BTreeMap::new(), endpoints: Vec::new() };
        for host in 0..hosts {
            let id = host + 1;
            let address = listen[host];
            let mut config = format!("[host]\nhost_id = {id}\ndata_dir = 'host-{id}'\nlisten_address = '{address}'\n");
            config += "journal_segment_bytes = '16MiB'\npayload_bytes_max = '1MiB'\n[admin]\nenabled = true\n";
            let endpoint = listen[hosts + host];
            let proxy = Proxy::start(Ipv4Addr::LOCALHOST.into(), endpoint)?;
            config += &format!("[endpoint]\nlisten_address = '{endpoint}'\ninsecure = true\n");
            config += &format!("advertised_address = '{}'\n[host.peers]\n", proxy.address());
            mesh.endpoints.push(proxy);
            for peer in (0..hosts).filter(|peer| *peer != host) {
                let proxy = Proxy::start(Ipv4Addr::LOCALHOST.into(), listen[peer])?;
                config += &format!("{} = '{}'\n", peer + 1, proxy.address());
                mesh.proxies.insert((host, peer), proxy);
            }
            std::fs::write(dir.join(format!("host-{id}.toml")), config + tables)?;
        }
        Ok(mesh)
    }

    /// Cuts a host off from its peers, from its external clients, or from both.
    pub(crate) fn isolate(&self, host: usize, (from_peers, from_clients): (bool, bool)) {
        let links = self.proxies.iter().filter(|((from, to), _)| *from == host || *to == host);
        for (proxy, held) in links.map(|(_, proxy)| (proxy, from_peers)).chain([(&self.endpoints[host], from_clients)])
        {
            proxy.set_towards(LinkFaults { held, ..LinkFaults::default() });
            proxy.set_back(LinkFaults { held, ..LinkFaults::default() });
        }
    }
}
