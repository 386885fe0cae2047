//! Rewords the deserializer's errors for the author of a configuration file, who knows no Rust types.

use crate::config::options::HostOptions;
use crate::config::tls::TlsOptions;
use crate::config::{GroupConfig, NodeHostConfig};
use serde_json::{Value, json};

/// Describes the valid values of a field in milliseconds, for error messages.
pub(crate) const TIME: &str = r#"whole milliseconds, such as 250, "250ms" or "10s""#;
/// Describes the valid values of a field in bytes, for error messages.
pub(crate) const SIZE: &str = r#"a size in bytes, such as 4096, "64MiB" or "1GB""#;
/// The minimum Jaro-Winkler similarity between a misspelled name and the name that is suggested for it.
const SIMILARITY_MIN: f64 = 0.8;

/// Whether `unit` is a word of the field's name.
pub(crate) fn has_unit(field: &str, unit: &str) -> bool {
    field.split(['.', '_']).any(|word| word == unit)
}

/// Returns every table of a configuration file with its fields, as JSON.
pub(crate) fn tables() -> Value {
    let mut tables = json!(HostOptions { tls: Some(TlsOptions::new("", "", "")), ..HostOptions::default() });
    (tables["host"], tables["group"]) = (json!(NodeHostConfig::default()), json!(GroupConfig::default()));
    tables
}

/// Rewords `message`, which is about the field with the dotted name `field`.
pub(crate) fn reword(field: &str, message: &str) -> String {
    match (message, message.rsplit_once(", expected ")) {
        ("invalid socket address syntax", _) => r#"must be an IP address and a port, such as "192.0.2.1:7000""#.into(),
        ("wanted string or table", _) => "expected one of the choices, in quotes".into(),
        (_, Some((found, known))) if found.starts_with("unknown ") => {
            format!("{message}{}", suggestion(found, known).unwrap_or_default())
        }
        (_, Some((found, expected))) => format!("{found}, expected {}", describe(field, expected)),
        (_, None) => message.into(),
    }
}

fn describe<'a>(field: &str, rust_type: &'a str) -> &'a str {
    match rust_type {
        "u64" | "usize" if has_unit(field, "ms") => TIME,
        "u64" | "usize" if has_unit(field, "bytes") => SIZE,
        "u64" | "usize" => "a whole number that is not negative",
        "u32" => "a whole number from 0 to 4294967295",
        "a boolean" => "true or false",
        "a string" => "text in quotes",
        "path string" => "a path in quotes",
        "socket address" => r#"an IP address and a port in quotes, such as "192.0.2.1:7000""#,
        "a sequence" => "a list in brackets",
        "a map" => "a table",
        other => other,
    }
}

/// Suggests a correction for an unknown name. `found` contains that name in backticks, and `known` lists the valid
/// names in backticks.
fn suggestion(found: &str, known: &str) -> Option<String> {
    let name = found.split('`').nth(1)?.to_lowercase();
    let known = || known.split('`').skip(1).step_by(2);
    if found.starts_with("unknown field") && !known().any(|known| known == name) {
        let tables = tables();
        let owners = tables.as_object()?.iter().filter(|(_, fields)| fields.get(&name).is_some());
        let owners: Vec<_> = owners.map(|(table, _)| format!("[{table}]")).collect();
        if !owners.is_empty() {
            return Some(format!("; it belongs in {}", owners.join(" or ")));
        }
    }
    let scored = known().map(|known| (strsim::jaro_winkler(&name, known), known));
    let (_, nearest) = scored.filter(|(score, _)| *score >= SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0))?;
    Some(format!("; did you mean `{nearest}`?"))
}
