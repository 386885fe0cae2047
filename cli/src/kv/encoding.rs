//! How keys and values, which are arbitrary bytes, appear in arguments and output.
//!
//! Invariant: different bytes are never printed alike.

use crate::Outcome;
use crate::text::printable;
use clap::Args;
use serde_json::Value;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Encoding {
    /// Take and print keys and values in hexadecimal. Standard input is still taken as it is.
    #[arg(long)]
    pub(super) hex: bool,
    /// Print JSON, one object per line. A key or value that is not UTF-8 appears as `key_hex` or `value_hex`.
    #[arg(long)]
    pub(super) json: bool,
}

impl Encoding {
    pub(super) fn decode(self, argument: OsString) -> Outcome<Vec<u8>> {
        if !self.hex {
            return Ok(argument.into_vec());
        }
        Ok(hex::decode(argument.into_vec()).map_err(|error| format!("--hex needs hexadecimal arguments: {error}"))?)
    }

    /// Text stays text. Backslashes, control characters and bytes that are not UTF-8 are escaped.
    pub(super) fn text(self, bytes: &[u8]) -> String {
        if self.hex {
            return hex::encode(bytes);
        }
        let mut text = String::new();
        for chunk in bytes.utf8_chunks() {
            text += &printable(&chunk.valid().replace('\\', r"\\"));
            text.extend(chunk.invalid().escape_ascii().map(char::from));
        }
        text
    }

    pub(super) fn object<const N: usize>(self, fields: [(&str, &Vec<u8>); N]) -> Value {
        Value::from_iter(fields.map(|(name, bytes)| match str::from_utf8(bytes) {
            Ok(text) if !self.hex => (name.to_owned(), text.to_owned()),
            _ => (format!("{name}_hex"), hex::encode(bytes)),
        }))
    }
}
