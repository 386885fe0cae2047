//! The reference pages that follow from the code. `UPDATE_DOCS=1` rewrites the generated one.

use crate::{json_of, run};
use std::path::{Path, PathBuf};
use std::process::Command;
use testkit::{assert_has, temp_dir};

const PREAMBLE: &str = "# Commands and flags

This page is the output of `longboat COMMAND --help`, which a test generates and compares. [The `longboat` command](cli.md) explains the
commands' results.
";

fn reference() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference")
}

fn help(command: &[String]) -> String {
    let mut program = Command::new(env!("CARGO_BIN_EXE_longboat"));
    // The help shows the values of these.
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("LONGBOAT_")) {
        program.env_remove(name);
    }
    let output = program.args(command).arg("--help").output().unwrap();
    String::from_utf8(output.stdout).unwrap().lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// Appends the help of a command that has no subcommands, or else theirs.
fn describe(command: &[String], page: &mut String) {
    let help = help(command);
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names = listed.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
    let names = Vec::from_iter(names.filter(|name| *name != "help"));
    if names.is_empty() || help.contains("[COMMAND]") || help.contains("[OPTIONS]") {
        *page += &format!("\n## `longboat {}`\n\n```text\n{help}```\n", command.join(" "));
    }
    names.into_iter().for_each(|name| describe(&[command, &[name.to_owned()]].concat(), page));
}

#[test]
fn the_page_of_commands_is_the_help_of_each() {
    let (mut page, path) = (PREAMBLE.to_owned(), reference().join("commands.md"));
    describe(&[], &mut page);
    assert_has(&page, "## `longboat cluster backup`");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    assert!(std::fs::read_to_string(&path).unwrap() == page, "run this test with UPDATE_DOCS=1");
}

#[test]
fn every_setting_is_in_the_reference() {
    let pages = std::fs::read_dir(reference()).unwrap().map(|entry| std::fs::read_to_string(entry.unwrap().path()));
    let (manual, dir): (String, _) = (pages.map(Result::unwrap).collect(), temp_dir());
    let file = dir.path().join("host.toml");
    std::fs::write(&file, "[host]\nhost_id = 1\ndata_dir = 'data'\n").unwrap();
    let settings = json_of(&run(&["config", "check", "--json", file.to_str().unwrap()]));
    let tables = settings.as_object().unwrap().iter().filter_map(|(name, table)| Some((name, table.as_object()?)));
    let names = Vec::from_iter(tables.flat_map(|(table, fields)| fields.keys().map(move |field| (table, field))));
    assert!(names.len() > 60, "{names:?}");
    let is_missing = |(table, field): &&(&String, &String)| {
        ![format!("`{field}`"), format!("`{table}.{field}`"), format!("\n{field} = ")]
            .iter()
            .any(|it| manual.contains(it))
    };
    assert_eq!(Vec::from_iter(names.iter().filter(is_missing)), Vec::<&(_, _)>::new());
}
