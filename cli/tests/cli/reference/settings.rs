//! The page of settings: the names and meanings come from the source, and the defaults from `config check`.

use super::{compare, without_links};
use crate::{json_of, run};
use longboat::TlsOptions;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use syn::{Expr, ExprLit, Field, GenericArgument, Item, Lit, PathArguments, Type};
use testkit::temp_dir;

const PREAMBLE: &str = "# Settings

A test generates this page from the doc comments in `nodehost/src/config` and from `longboat config check --json`.
Each section is a table of the configuration file, and names its Rust type. All ranges are inclusive.
The `[tls]` table is optional. The defaults of `[ranges]` are those of `RangeStore`, which a program may change.
[Configuration](configuration.md) describes the file's format and units, and links to the features behind the settings.
";

/// The defaults that shrink under a memory limit. The page must not depend on the machine, so it has their documented
/// values.
const MEMORY_DEPENDENT: [&str; 3] = ["log_memory_bytes_max", "receive_queue_bytes_max", "write_buffer_bytes"];

#[test]
fn the_page_of_settings_has_the_default_and_doc_comment_of_each() {
    let (structs, defaults) = (structs(), defaults());
    let mut tables = vec![("host".to_owned(), "NodeHostConfig".to_owned()), ("group".into(), "GroupConfig".into())];
    tables.extend(structs["HostOptions"].iter().map(|field| (name(field), type_name(&field.ty))));
    tables[2..].sort();
    assert_eq!(BTreeSet::from_iter(tables.iter().map(|(table, _)| table.clone())), keys(&defaults));

    let mut page = PREAMBLE.to_owned();
    for (table, rust_type) in &tables {
        let fields = &structs[rust_type];
        assert_eq!(BTreeSet::from_iter(fields.iter().map(name)), keys(&defaults[table]));
        page += &format!("\n## `[{table}]`\n\nIn Rust: `{rust_type}`.\n\n");
        page += "| Setting | Default | Meaning |\n| --- | --- | --- |\n";
        page.extend(fields.iter().map(|field| row(table, field, &defaults[table][name(field)])));
    }
    compare("settings.md", &page);
}

/// The fields of each struct in `nodehost/src/config`.
fn structs() -> BTreeMap<String, Vec<Field>> {
    let mut structs = BTreeMap::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../nodehost/src/config")).unwrap() {
        let source = fs::read_to_string(entry.unwrap().path()).unwrap();
        for item in syn::parse_file(&source).unwrap().items {
            if let Item::Struct(item) = item {
                structs.insert(item.ident.to_string(), Vec::from_iter(item.fields));
            }
        }
    }
    structs
}

fn defaults() -> Value {
    let dir = temp_dir();
    let file = dir.path().join("host.toml");
    fs::write(&file, "[host]\nhost_id = 1\ndata_dir = 'data'\n").unwrap();
    let mut defaults = json_of(&run(&["config", "check", "--json", file.to_str().unwrap()]));
    // The command prints this table only if its files hold valid certificates.
    defaults["tls"] = serde_json::to_value(TlsOptions::new("", "", "")).unwrap();
    defaults
}

/// Also checks that the default which the doc comment states is the real default.
fn row(table: &str, field: &Field, value: &Value) -> String {
    let (name, doc) = (name(field), doc_comment(field));
    assert!(!doc.is_empty(), "{table}.{name} needs a doc comment");
    if doc.contains("Required") {
        return format!("| `{name}` | required | {} |\n", doc.replace(" Required.", ""));
    }
    let (_, rest) = doc.split_once("Default: ").unwrap_or_else(|| panic!("{table}.{name} must state its default"));
    let stated = rest.split(". ").next().unwrap().split(", ").next().unwrap().trim_end_matches('.');
    // A setting of `[ranges]` is null until it is set, because its default belongs to the range store.
    if !(value.is_null() && table == "ranges" || MEMORY_DEPENDENT.contains(&name.as_str())) {
        assert_eq!(stated, readable(&name, value), "the default of {table}.{name}");
    }
    let meaning = doc.replace(&format!(" Default: {stated}."), "");
    format!("| `{name}` | {stated} | {meaning} |\n").replace("`None`", "not set")
}

/// A value with the unit that the name of its setting implies.
fn readable(name: &str, value: &Value) -> String {
    match value {
        Value::Null => "`None`".to_owned(),
        Value::String(text) => format!("`{text}`"),
        Value::Array(items) if items.is_empty() => "empty".to_owned(),
        Value::Object(entries) if entries.is_empty() => "empty".to_owned(),
        Value::Number(number) => match number.as_u64().unwrap() {
            0 => "0".to_owned(),
            bytes if name.ends_with("_bytes_per_s") => size(bytes) + "/s",
            bytes if name.contains("_bytes") => size(bytes),
            ms if name.contains("_ms") => with_commas(ms) + " ms",
            count => with_commas(count),
        },
        other => format!("`{other}`"),
    }
}

fn size(bytes: u64) -> String {
    let power = (bytes.trailing_zeros() / 10).min(3);
    format!("{} {}", with_commas(bytes >> (10 * power)), ["bytes", "KiB", "MiB", "GiB"][power as usize])
}

fn with_commas(number: u64) -> String {
    if number < 1000 { number.to_string() } else { format!("{},{:03}", with_commas(number / 1000), number % 1000) }
}

/// The doc comment as one line.
fn doc_comment(field: &Field) -> String {
    let attributes = field.attrs.iter().filter(|attribute| attribute.path().is_ident("doc"));
    let lines = attributes.map(|attribute| match &attribute.meta.require_name_value().unwrap().value {
        Expr::Lit(ExprLit { lit: Lit::Str(line), .. }) => line.value() + " ",
        _ => panic!("the doc comment of {} is not text", name(field)),
    });
    without_links(&Vec::from_iter(String::from_iter(lines).split_whitespace()).join(" "))
}

fn name(field: &Field) -> String {
    field.ident.as_ref().unwrap().to_string()
}

/// The name of `T`, for `T` and for `Option<T>`.
fn type_name(of: &Type) -> String {
    let Type::Path(path) = of else { panic!("a table must be a struct") };
    let segment = path.path.segments.last().unwrap();
    if let PathArguments::AngleBracketed(arguments) = &segment.arguments
        && let GenericArgument::Type(inner) = &arguments.args[0]
    {
        return type_name(inner);
    }
    segment.ident.to_string()
}

fn keys(table: &Value) -> BTreeSet<String> {
    table.as_object().unwrap().keys().cloned().collect()
}
