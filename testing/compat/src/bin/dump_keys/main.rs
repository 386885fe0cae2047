//! `dump_keys` writes the keys of a stopped cluster of `sharded_kv` or `range_kv`, the example servers of releases up
//! to 0.1.4, as commands for `range_redis`.
//!
//! Invariant: the output file appears only when it has every key.
#![forbid(unsafe_code)]

mod backup;
mod copies;
mod owners;
mod range_kv;
mod shard;
mod sharded_kv;

use clap::Parser;
use copies::HostCopy;
use longboat_ranges::KEY_BYTES_MAX;
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tempfile::NamedTempFile;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The largest argument that `range_redis` takes.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// The length at which an error message cuts off a key.
const SHOWN_BYTES: usize = 60;

/// Write the keys of a stopped cluster of sharded_kv or range_kv to a file that `redis-cli --pipe` loads.
///
/// The program works on copies of the directories, in TMPDIR.
#[derive(Parser)]
struct Options {
    /// The data directory of each host.
    #[arg(long, value_name = "DIR", num_args = 1.., required_unless_present = "backup")]
    data: Vec<PathBuf>,
    /// A complete backup, in place of the directories. For sharded_kv, add --groups.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["data", "store", "journal"])]
    backup: Option<PathBuf>,
    /// For range_kv: the --store of each host, in the same order.
    #[arg(long, value_name = "DIR", num_args = 1..)]
    store: Vec<PathBuf>,
    /// The journal_dir of each host, in the same order, if the hosts have that setting.
    #[arg(long, value_name = "DIR", num_args = 1..)]
    journal: Vec<PathBuf>,
    /// The --groups of sharded_kv, for a backup, or if the directories do not record it.
    #[arg(long, conflicts_with = "store", value_parser = clap::value_parser!(u64).range(1..=16_384))]
    groups: Option<u64>,
    /// The file to create.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Also write the keys and values that are too large for range_redis, which refuses their commands.
    #[arg(long)]
    oversized: bool,
    /// How long each group may take to elect a leader and apply its log.
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u32,
}

/// The output, as `SET` commands in RESP.
struct Dump {
    file: BufWriter<NamedTempFile>,
    takes_oversized: bool,
    keys: u64,
}

impl Dump {
    fn set(&mut self, key: &[u8], value: &[u8]) -> Result {
        if !self.takes_oversized && (key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX) {
            return Err(format!(
                "the key that begins with \"{}\" has {} bytes and its value {}, but range_redis takes at most \
                 {KEY_BYTES_MAX} and {VALUE_BYTES_MAX}; pass --oversized to write it nevertheless",
                key[..key.len().min(SHOWN_BYTES)].escape_ascii(),
                key.len(),
                value.len()
            )
            .into());
        }
        self.file.write_all(b"*3\r\n")?;
        for argument in [b"SET", key, value] {
            write!(self.file, "${}\r\n", argument.len())?;
            self.file.write_all(argument)?;
            self.file.write_all(b"\r\n")?;
        }
        self.keys += 1;
        Ok(())
    }
}

fn run(options: &Options) -> Result<u64> {
    for (flag, dirs) in [("--store", &options.store), ("--journal", &options.journal)] {
        if !dirs.is_empty() && dirs.len() != options.data.len() {
            return Err(format!("{flag} needs as many directories as --data, in the same order").into());
        }
    }
    let to = std::path::absolute(&options.to)?;
    if to.try_exists()? {
        return Err(format!("{} exists; name a new file", to.display()).into());
    }
    let file = NamedTempFile::new_in(to.parent().ok_or("--to must name a file")?)?;
    let mut dump = Dump { file: BufWriter::new(file), takes_oversized: options.oversized, keys: 0 };

    let copy = |(n, data)| HostCopy::new(data, options.journal.get(n), options.store.get(n));
    let mut copies = options.data.iter().enumerate().map(copy).collect::<Result<Vec<_>>>()?;
    copies.extend(options.backup.as_deref().map(backup::restore).transpose()?);
    let timeout = Duration::from_secs(options.timeout.into());
    if options.groups.is_some() || (options.store.is_empty() && options.backup.is_none()) {
        sharded_kv::dump(&copies, options.groups, timeout, &mut dump)?;
    } else {
        range_kv::dump(&copies, timeout, &mut dump)?;
    }

    let file = dump.file.into_inner()?;
    file.as_file().sync_all()?;
    file.persist_noclobber(to)?;
    Ok(dump.keys)
}

fn main() -> ExitCode {
    let options = Options::parse();
    match run(&options) {
        Ok(keys) => {
            eprintln!("wrote {keys} keys to {}", options.to.display());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("dump_keys: {error}");
            ExitCode::FAILURE
        }
    }
}
