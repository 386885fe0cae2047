//! What every `cluster` subcommand needs: requests with progress, output as text or JSON, and confirmation.

use crate::Outcome;
use crate::confirm::{self, NotConfirmed};
use crate::progress::Progress;
use crate::target::RunningHost;
use crate::text::{Out, cell};
use longboat::{AdminClient, AdminError};
use serde_json::{Value, json};
use std::error::Error;
use std::io;
use std::time::Duration;

/// How long the host may send nothing. It sends ten lines a second while it waits for the cluster.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The host through which a command acts, and the format of its output.
pub(super) struct Session {
    target: RunningHost,
    client: AdminClient,
    json: bool,
}

impl Session {
    pub(super) fn new(target: RunningHost, json: bool) -> Outcome<Self> {
        Ok(Self { client: target.client()?, target, json })
    }

    pub(super) fn target(&self) -> &RunningHost {
        &self.target
    }

    pub(super) fn is_json(&self) -> bool {
        self.json
    }

    /// Sends a request, shows its progress, and returns its result.
    pub(super) fn request(&self, name: &str, args: Value) -> Outcome<Value> {
        Ok(self.request_rows(name, args)?.1)
    }

    /// Like [`Self::request`], and also returns the rows that the host sent in pages.
    pub(super) fn request_rows(&self, name: &str, args: Value) -> Outcome<(Vec<Value>, Value)> {
        let (mut rows, mut progress) = (Vec::new(), Progress::default());
        let mut request = json!({ "command": "cluster", "name": name });
        request["args"] = args;
        let result = crate::admin::request(&self.client, &request, SILENCE_MAX, |line| match line {
            Value::Array(page) => rows.extend(page),
            Value::Null => {}
            line => {
                let [done, total] = ["done", "total"].map(|name| line[name].as_u64().unwrap_or(0));
                let note = line["note"].as_str().filter(|note| !note.is_empty()).map(|note| format!(", {note}"));
                let text = format!("{}: {done}/{total}{}", cell(&line["phase"]), note.unwrap_or_default());
                progress.show(done, total, &text);
            }
        });
        match result {
            Err(AdminError::Failed(message)) if message.contains("unknown variant `cluster`") => {
                Err("the host runs a release without cluster commands; upgrade it".into())
            }
            result => Ok((rows, result?)),
        }
    }

    /// Prints a result as JSON, or with `text`.
    pub(super) fn print(&self, result: &Value, text: impl FnOnce(&mut Out) -> Outcome<()>) -> Outcome<()> {
        Out::with(|out| if self.json { out.json(result) } else { text(out) })
    }

    /// Asks a question on the terminal. Fails unless there is a terminal, and the answer is yes.
    pub(super) fn confirm(&self, question: &str) -> Outcome<()> {
        if self.json { Err(NotConfirmed.into()) } else { confirm::ask(question) }
    }
}

/// Prints an error as a line of JSON on stdout.
pub(super) fn print_error(error: &(dyn Error + 'static)) {
    let (kind, details) = match error.downcast_ref() {
        Some(AdminError::Cluster { kind, details, .. }) => (kind.as_str(), details),
        Some(AdminError::NotListening { .. }) => ("not_listening", &Value::Null),
        Some(AdminError::Connect { .. }) => ("cannot_connect", &Value::Null),
        Some(AdminError::NoResult { .. }) => ("no_result", &Value::Null),
        _ if error.is::<NotConfirmed>() => ("not_confirmed", &Value::Null),
        _ if error.is::<clap::Error>() => ("usage", &Value::Null),
        _ if error.is::<io::Error>() => ("io", &Value::Null),
        _ => ("failed", &Value::Null),
    };
    let line = json!({ "error": { "kind": kind, "message": error.to_string().trim_end(), "details": details } });
    // The exit code still tells of the error.
    let _ = Out::with(|out| out.json(&line));
}
