//! Writes the host that `refusal.rs` describes.

use crate::layout::{Result, TIMEOUT, wait_for};
use crate::ranges::{FACTORY, Kv};
use crate::refusal::*;
use longboat::{HostId, NewGroup, Postcard, SnapshotOptions};
use longboat_examples::range::{Command, Reply};
use std::fs;
use std::path::Path;

pub(crate) fn write_refusal(root: &Path) -> Result {
    write_commands(root)?;
    let host = open(root)?;
    assert_retries(root, &host);
    let replica = host.replica(GROUP)?;
    replica.request_snapshot(SnapshotOptions::default(), TIMEOUT)?.wait()?;
    wait_for("a compaction", || replica.info().first_index.0 > 1);
    Ok(host.close(TIMEOUT)?)
}

fn write_commands(root: &Path) -> Result {
    let host = open(root)?;
    host.finalize_upgrade()?;
    let own = Postcard(Command::Own(String::new()..REFUSED.to_owned()));
    host.create_group(NewGroup::new(GROUP, FACTORY, [HostId(1)]).first_command::<Kv>(&own), TIMEOUT).wait()?;
    for (key, reply) in [(APPLIED, Reply::Done), (REFUSED, Reply::Moved(None))] {
        let session = host.group::<Kv>(GROUP)?.register_session(TIMEOUT)?.wait()?;
        fs::write(root.join(format!("session-{key}")), session.id().0.to_string())?;
        assert_eq!(put_in_session(root, &host, key)?, reply);
    }
    Ok(host.close(TIMEOUT)?)
}
