//! The reference pages that follow from the code. `UPDATE_DOCS=1` rewrites them.

mod findings;
mod settings;

use std::path::{Path, PathBuf};
use std::process::Command;
use testkit::assert_has;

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
    let mut page = PREAMBLE.to_owned();
    describe(&[], &mut page);
    assert_has(&page, "## `longboat cluster backup`");
    compare("commands.md", &page);
}

/// Checks that a file of the reference holds `page`, or writes it if `UPDATE_DOCS` is set.
fn compare(file: &str, page: &str) {
    let path = reference().join(file);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, page).unwrap();
    }
    assert!(std::fs::read_to_string(&path).unwrap() == page, "{file} is out of date: run this test with UPDATE_DOCS=1");
}

/// Replaces each link of a doc comment by its text, because only rustdoc can resolve the targets.
fn without_links(doc: &str) -> String {
    let mut chars = doc.chars().peekable();
    let mut text = String::new();
    let mut in_code = false;
    while let Some(next) = chars.next() {
        in_code ^= next == '`';
        if in_code || !"[]".contains(next) {
            text.push(next);
        } else if next == ']' && chars.peek() == Some(&'(') {
            chars.find(|skipped| *skipped == ')');
        }
    }
    text
}
