//! The reference pages that follow from the code. `UPDATE_DOCS=1` rewrites them.

mod findings;
mod settings;

use std::path::{Path, PathBuf};
use std::process::Command;
use testkit::assert_has;

const PREAMBLE: &str = "# Commands and flags

A test generates this page from `longboat COMMAND --help`. Every command also takes `-h` and `--help`.
[The `longboat` command](cli.md) explains the commands' results.
";

/// The sections of the help that many commands share: each heading, and the command whose help the page quotes.
const SHARED: [(&str, &[&str]); 2] = [("The running host:", &["status"]), ("The cluster:", &["kv", "put"])];

fn reference() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference")
}

fn help(command: &[&str]) -> String {
    let mut program = Command::new(env!("CARGO_BIN_EXE_longboat"));
    // The help shows the values of these variables.
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("LONGBOAT_")) {
        program.env_remove(name);
    }
    let output = program.args(command).arg("--help").output().unwrap();
    String::from_utf8(output.stdout).unwrap().lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// The section of a help with this heading. The section ends before the next line that is not indented.
fn section(help: &str, heading: &str) -> Option<String> {
    let mut lines = help.lines().skip_while(|line| *line != heading);
    lines.next()?;
    let body = Vec::from_iter(lines.take_while(|line| line.is_empty() || line.starts_with(' ')));
    Some(format!("{heading}\n{}", body.join("\n").trim_end()))
}

/// Removes the flag `--help`, and replaces each section that equals a shared section by a reference.
fn without_shared(help: &str, shared: &[String]) -> String {
    let mut text = help.replace("\n  -h, --help\n          Print help (see a summary with '-h')\n", "");
    let is_help_flag = |line: &str| line.starts_with("  -h, --help ");
    text = text.lines().filter(|line| !is_help_flag(line)).map(|line| line.to_owned() + "\n").collect();
    for flags in shared {
        let (heading, _) = flags.split_once('\n').unwrap();
        // A long help lays out the same words differently.
        if let Some(own) = section(&text, heading).filter(|own| own.split_whitespace().eq(flags.split_whitespace())) {
            text = text.replace(&own, &format!("{heading} see Shared flags"));
        }
    }
    text.strip_suffix("\nOptions:\n").unwrap_or(&text).to_owned()
}

/// Appends the help of a command if it runs without a subcommand, and then the help of each subcommand.
fn describe(command: &[&str], shared: &[String], page: &mut String) {
    let help = help(command);
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names = listed.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
    let names = Vec::from_iter(names.filter(|name| *name != "help"));
    if names.is_empty() || help.contains("[COMMAND]") {
        *page += &format!("\n## `longboat {}`\n\n```text\n{}```\n", command.join(" "), without_shared(&help, shared));
    }
    for name in names {
        let mut subcommand = command.to_vec();
        subcommand.push(name);
        describe(&subcommand, shared, page);
    }
}

#[test]
fn the_page_of_commands_is_the_help_of_each() {
    let shared = SHARED.map(|(heading, command)| section(&help(command), heading).expect(heading));
    let mut page = format!("{PREAMBLE}\n## Shared flags\n\n```text\n{}\n```\n", shared.join("\n\n"));
    describe(&[], &shared, &mut page);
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
