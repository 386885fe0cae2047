//! Finds, configures and runs the programs that are built beside this one.

use super::Result;
use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns the path of a program in this program's directory.
pub fn sibling(name: &str) -> Result<PathBuf> {
    let path = std::env::current_exe()?.with_file_name(name);
    if !path.try_exists()? {
        return Err(format!("{} not found; run `cargo build --release --bin {name}`", path.display()).into());
    }
    Ok(path)
}

/// Returns the `host` table of a configuration file. The caller can append further keys of that table.
pub fn host_table(
    id: u64,
    data_dir: &Path,
    listen: SocketAddr,
    peers: impl IntoIterator<Item = (u64, SocketAddr)>,
) -> String {
    // A string of JSON is also valid in TOML.
    let data_dir = serde_json::Value::from(data_dir.to_string_lossy());
    let mut table = format!("[host]\nhost_id = {id}\ndata_dir = {data_dir}\nlisten_address = '{listen}'\n");
    table.extend(peers.into_iter().map(|(peer, address)| format!("peers.{peer} = '{address}'\n")));
    table
}

/// Runs `longboat` in `dir` with space-separated arguments, and returns its standard output.
pub fn longboat(dir: &Path, arguments: &str) -> Result<String> {
    longboat_with(dir, &Vec::from_iter(arguments.split(' ').map(OsStr::new)))
}

/// Like [`longboat()`], for arguments that may contain spaces.
pub fn longboat_with(dir: &Path, arguments: &[&OsStr]) -> Result<String> {
    let mut command = Command::new(sibling("longboat")?);
    let output = command.args(arguments).current_dir(dir).stdin(Stdio::null()).output()?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if !output.status.success() {
        return Err(format!("`longboat {}` failed: {stdout}{stderr}", arguments.join(OsStr::new(" ")).display()).into());
    }
    Ok(stdout.into_owned())
}
