//! Switches the deployment of 0.1.4 host by host, under load: from `range_redis` as the host, to `longboat serve` with
//! `range_redis` as a front end on the same port.

use crate::cluster::{Builds, Cluster};
use crate::load::Load;
use crate::{HOSTS, RELEASED_LEVEL};
use std::process::Command;
use testkit::process::{Process, Result, tied};

pub(crate) fn run(Builds { old, new }: &Builds) -> Result {
    let mut cluster = Cluster::new(RELEASED_LEVEL, vec!["range_redis", "--create", "1,2,3"])?;
    let mut switched = Vec::new();
    Load::during(cluster.resp.clone(), |load| {
        cluster.start_all(&[old; HOSTS])?;
        load.wait_for_writes(None)?;
        cluster.send(0, "SPLIT 5")?;
        cluster.send(0, "SET boat long")?;
        cluster.settings = "[ranges]\nplain_key_spaces = ['redis']\n".to_owned();
        for host in 0..HOSTS {
            cluster.processes.terminate(host)?;
            let mut serve = tied(new.dir.join("longboat"));
            serve.args(["serve", "--config"]).arg(cluster.configure(host)?).env("RUST_LOG", "error");
            let [endpoint, port] = [cluster.endpoints[host], cluster.resp[host]].map(|address| address.to_string());
            let mut front_end = Command::new(new.dir.join("range_redis"));
            front_end.args(["--endpoints", &endpoint, "--listen", &port]).env("RUST_LOG", "error");
            switched.extend([Process(serve.spawn()?), Process::server(&mut front_end, None)?]);
            load.verify(&format!("host {} runs `longboat serve`", host + 1))?;
        }
        cluster.administer(new, "upgrade finalize")?;
        cluster.administer(new, "cluster verify")?;
        cluster.administer(new, "cluster health")?;
        let mut get = Command::new(new.dir.join("longboat"));
        get.args(["kv", "get", "boat", "--space", "redis", "--endpoint", &cluster.endpoints[0].to_string()]);
        match get.output()? {
            output if output.stdout == b"long" => load.verify("the upgrade is finalized"),
            output => Err(format!("`longboat kv` does not find the key of 0.1.4: {output:?}").into()),
        }
    })
}
