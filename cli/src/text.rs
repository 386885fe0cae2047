//! Terminal output: escaping, units and tables.
//!
//! Invariant: everything that can reach a terminal is escaped, because it may come from a user, a peer or a log.

use serde_json::Value;
use std::fmt::Display;
use std::io::{self, BufWriter, StdoutLock, Write as _};
use tabwriter::TabWriter;

/// A row with a longer cell is not aligned, since every other row would be padded to its width.
const ALIGNED_BYTES_MAX: usize = 200;

/// Buffered standard output.
pub(crate) struct Out(BufWriter<StdoutLock<'static>>);

impl Out {
    /// Runs `print` and flushes, even if it fails. A closed pipe, as from `head`, ends the output without an error.
    pub(crate) fn with(print: impl FnOnce(&mut Self) -> crate::Outcome<()>) -> crate::Outcome<()> {
        let mut out = Self(BufWriter::new(io::stdout().lock()));
        let printed = print(&mut out).and(out.0.flush().map_err(Into::into));
        let is_closed = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
        printed.or_else(|error| if error.downcast_ref().is_some_and(is_closed) { Ok(()) } else { Err(error) })
    }

    pub(crate) fn line(&mut self, text: impl Display) -> crate::Outcome<()> {
        Ok(writeln!(self.0, "{}", printable(text.to_string().trim_end()))?)
    }

    /// Prints a line of cells with tabs between them, and keeps their spaces.
    pub(crate) fn cells(&mut self, cells: &[String]) -> crate::Outcome<()> {
        Ok(writeln!(self.0, "{}", Vec::from_iter(cells.iter().map(|cell| printable(cell))).join("\t"))?)
    }

    /// Writes bytes as they are. The caller has checked that the output is not a terminal.
    pub(crate) fn exact(&mut self, bytes: &[u8]) -> crate::Outcome<()> {
        Ok(self.0.write_all(bytes)?)
    }

    /// Prints an indented name and value.
    pub(crate) fn field(&mut self, name: &str, value: impl Display) -> crate::Outcome<()> {
        self.line(format_args!("  {name:<15} {value}"))
    }

    pub(crate) fn json(&mut self, value: &Value) -> crate::Outcome<()> {
        self.encoded_json(&value.to_string())
    }

    /// Prints a line of JSON. An encoder escapes only the control characters below U+0020.
    pub(crate) fn encoded_json(&mut self, json: &str) -> crate::Outcome<()> {
        Ok(writeln!(self.0, "{}", escape(json, |c| format!("\\u{:04x}", u32::from(c))))?)
    }

    /// Prints aligned columns.
    pub(crate) fn table<const N: usize>(&mut self, header: [&str; N], rows: &[[String; N]]) -> crate::Outcome<()> {
        let mut table = TabWriter::new(&mut self.0).minwidth(0);
        for row in std::iter::once(&header.map(str::to_owned)).chain(rows) {
            let is_aligned = row.iter().rev().skip(1).all(|cell| cell.len() <= ALIGNED_BYTES_MAX);
            let line = row.each_ref().map(|cell| printable(cell)).join(if is_aligned { "\t" } else { "  " });
            writeln!(table, "{}", line.trim_end())?;
        }
        Ok(table.flush()?)
    }
}

/// Prints a line to stderr. A failure has nowhere to be reported.
pub(crate) fn note(text: impl Display) {
    let _ = writeln!(io::stderr(), "{}", printable(&text.to_string()));
}

/// Escapes the characters that a terminal would interpret.
pub(crate) fn printable(text: &str) -> String {
    escape(text, |c| c.escape_default().to_string())
}

fn escape(text: &str, escaped: impl Fn(char) -> String) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        // The characters in these ranges separate lines or reorder text.
        if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            safe.push_str(&escaped(c));
        } else {
            safe.push(c);
        }
    }
    safe
}

/// A JSON value as printable text, with a dash for null.
pub(crate) fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => printable(text),
        other => printable(&other.to_string()),
    }
}

/// The items of a JSON array; none for any other value.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A JSON number; zero for any other value.
pub(crate) fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

pub(crate) fn size(bytes: f64) -> String {
    bytesize::ByteSize(bytes as u64).to_string()
}

pub(crate) fn duration(seconds: f64) -> String {
    match seconds {
        ..0.001 => format!("{:.0} µs", seconds * 1e6),
        ..1.0 => format!("{:.1} ms", seconds * 1e3),
        _ => format!("{seconds:.1} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_other_text_is_kept() {
        assert_eq!(printable("é\x1b[2J\n\u{9b}\x7f\u{202e}語"), r"é\u{1b}[2J\n\u{9b}\u{7f}\u{202e}語");
    }
}
