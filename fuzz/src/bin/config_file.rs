//! TOML configuration files: each is fully validated, or rejected with a printable message.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../nodehost/src/config.rs"]
mod config;
#[path = "../../../nodehost/src/config_file.rs"]
mod config_file;
#[path = "../../../nodehost/src/config_hints.rs"]
mod config_hints;
#[path = "../../../nodehost/src/config_mistakes.rs"]
mod config_mistakes;
#[path = "../../../nodehost/src/discovery_options.rs"]
mod discovery_options;
#[path = "../../../nodehost/src/duration.rs"]
mod duration;
#[path = "../../../nodehost/src/ids_serde.rs"]
mod ids_serde;
#[path = "../../../nodehost/src/options.rs"]
mod options;

/// Bytes of memory: a table for every two bytes of input at worst.
const BYTES_MAX: usize = 4 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || {
    match config_file::ConfigFile::parse(data, "host.toml".as_ref()) {
        Ok((file, _)) => assert_eq!(file.host.validate().and(file.options.validate()), Ok(())),
        Err(error) => assert!(!error.to_string().contains(char::is_control), "{error:?}"),
    }
}));
