//! TOML configuration files: each is fully validated, or rejected with a printable message.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../../nodehost/src/config/mod.rs"]
mod config;

/// The memory limit, which allows a table for every two bytes of input at worst.
const BYTES_MAX: usize = 4 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || {
    match config::file::ConfigFile::parse(data, "host.toml".as_ref()) {
        Ok((file, _)) => assert_eq!(file.host.validate().and(file.options.validate()), Ok(())),
        Err(error) => assert!(!error.to_string().contains(char::is_control), "{error:?}"),
    }
}));
