//! Turns the error of a `cluster` request into a `Failure`, which programs can match on.

use crate::ClusterError;
use crate::external::wire::Failure;
use serde::Serialize;
use serde_json::Value;
use std::fmt::Display;
use std::io;

impl Failure {
    pub(super) fn new(kind: &str, message: impl Display) -> Self {
        Self { kind: kind.to_owned(), message: message.to_string(), details: Value::Null }
    }

    pub(super) fn invalid(why: impl Display) -> Self {
        Self::new("invalid_request", format_args!("invalid request: {why}"))
    }

    /// Creates a failure whose `kind` is the name of the error's enum variant, in snake case.
    pub(super) fn of(error: &(impl Serialize + Display)) -> Self {
        let (variant, details) = match serde_json::to_value(error) {
            Ok(Value::String(variant)) => Some((variant, Value::Null)),
            Ok(Value::Object(tagged)) => tagged.into_iter().next(),
            _ => None,
        }
        .unwrap_or_else(|| ("failed".to_owned(), Value::Null));
        Self { kind: snake_case(&variant), message: error.to_string(), details }
    }
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for c in name.chars() {
        snake.extend((c.is_ascii_uppercase() && !snake.is_empty()).then_some('_'));
        snake.push(c.to_ascii_lowercase());
    }
    snake
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        Self::of(&error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new("io", error)
    }
}

impl From<serde_json::Error> for Failure {
    fn from(error: serde_json::Error) -> Self {
        Self::new("failed", format_args!("cannot encode the result: {error}"))
    }
}
