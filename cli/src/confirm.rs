//! Asks an operator before a command that loses data or redundancy.

use crate::Outcome;
use crate::text::{note, printable};
use std::fmt::{self, Display};
use std::io::{self, IsTerminal, Write};

/// Asks a question on the terminal. Fails unless there is a terminal, and the answer is yes.
pub(crate) fn ask(question: &str) -> Outcome<()> {
    let mut answer = String::new();
    if io::stdin().is_terminal() {
        write!(io::stderr(), "{} [y/N] ", printable(question))?;
        io::stdin().read_line(&mut answer)?;
    }
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") { Ok(()) } else { Err(NotConfirmed.into()) }
}

/// Warns of `risk`. Then asks for confirmation if `may_ask` is set and there is a terminal. Scripts continue without a
/// question.
pub(crate) fn or_warn(risk: &str, may_ask: bool) -> Outcome<()> {
    note(format_args!("warning: {risk}"));
    if may_ask && io::stdin().is_terminal() && io::stderr().is_terminal() { ask("Go ahead?") } else { Ok(()) }
}

/// Describes the single failure that groups with `count` voters do not survive, if there is such a failure.
pub(crate) fn risk_of_replicas(count: u64) -> Option<String> {
    let harm = match count {
        1 => "any further replicas are deleted, and the loss of one disk loses its groups' data",
        2 => "any further replicas are deleted, and one host that stops halts its groups",
        _ => return None,
    };
    Some(format!("with --replicas {count}, {harm}"))
}

/// The error of a question that was not answered with yes.
#[derive(Debug)]
pub(crate) struct NotConfirmed;

impl Display for NotConfirmed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not confirmed, so nothing was changed; to go ahead without a question, add --yes")
    }
}

impl std::error::Error for NotConfirmed {}
