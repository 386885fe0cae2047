//! The tables of findings and of replica problems, from the doc comments of their enums.

use super::{compare, reference, without_links};
use longboat::Problem;
use longboat::view::{FindingKind, Severity};

const FINDINGS: &str = include_str!("../../../../cluster/src/view/finding.rs");
const PROBLEMS: &str = include_str!("../../../../engine/src/status/problem.rs");

#[test]
fn the_tables_of_findings_and_problems_have_the_doc_comment_of_each() {
    let findings = |severity| {
        let kinds = FindingKind::ALL.iter().filter(|kind| kind.severity() == severity);
        String::from_iter(kinds.map(|kind| format!("| `{kind}` | {} |\n", doc_comment(FINDINGS, kind.name()))))
    };
    let problems =
        Problem::ALL.iter().map(|problem| format!("| `{problem}` | {} |\n", doc_comment(PROBLEMS, problem.name())));
    let mut page = std::fs::read_to_string(reference().join("findings.md")).unwrap();
    for (marker, head, rows) in [
        ("errors", "| Error | Meaning |\n| --- | --- |", findings(Severity::Error)),
        ("warnings", "| Warning | Meaning and remedy |\n| --- | --- |", findings(Severity::Warning)),
        ("problems", "| Problem | Cause |\n| --- | --- |", problems.collect()),
    ] {
        let begin = format!("<!-- generated: {marker} -->");
        let (before, rest) = page.split_once(&begin).expect(&begin);
        let (_, after) = rest.split_once("<!-- end -->").unwrap();
        page = format!("{before}{begin}\n\n{head}\n{rows}\n<!-- end -->{after}");
    }
    compare("findings.md", &page);
}

/// The doc comment of the variant with this name, as one line. The enums are inside a macro, which `syn` cannot parse.
fn doc_comment(source: &str, name: &str) -> String {
    let (before, _) = source.split_once(&format!(" = \"{name}\",")).unwrap();
    let comment = before.lines().rev().skip(1).map_while(|line| line.trim().strip_prefix("///"));
    let mut lines = Vec::from_iter(comment.map(str::trim).filter(|line| !line.is_empty()));
    assert!(!lines.is_empty(), "{name} needs a doc comment");
    lines.reverse();
    without_links(&lines.join(" "))
}
