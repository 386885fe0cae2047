//! Describes a failed request.
//!
//! Invariant: of a server's reply, only the status and the error code are kept. S3 repeats the access key and the
//! session token in its other fields, and these descriptions reach logs and manifests.

use object_store::client::HttpError;
use std::error::Error;
use std::io::{self, ErrorKind};

const CODE_BYTES_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) kind: ErrorKind,
    message: String,
}

impl Failure {
    pub(super) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub(super) fn other(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Other, message)
    }

    /// Whether the server has said that an object is missing or too short.
    pub(super) fn is_of_object(&self) -> bool {
        matches!(self.kind, ErrorKind::NotFound | ErrorKind::UnexpectedEof)
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        let causes = || std::iter::successors(Some(&error as &dyn Error), |cause| (*cause).source());
        if let Some(cause) = causes().skip_while(|cause| !cause.is::<HttpError>()).last() {
            return Self::other(format!("the connection to the S3 server has failed: {cause}"));
        }
        // The library has no public type with the status and the body.
        let text = error.to_string();
        let status = text.split_once("status code: ").and_then(|(_, rest)| rest.get(..3)?.parse::<u16>().ok());
        let code = text.split_once("<Code>").and_then(|(_, rest)| Some(rest.split_once("</Code>")?.0));
        let code = code.filter(|code| code.len() <= CODE_BYTES_MAX && code.chars().all(|c| c.is_ascii_alphanumeric()));
        let (kind, problem) = match (status, code) {
            (_, Some("NoSuchKey")) => (ErrorKind::NotFound, "there is no such object"),
            (_, Some("InvalidRange")) => (ErrorKind::UnexpectedEof, "the object is too short"),
            (_, Some("NoSuchBucket")) => (ErrorKind::Other, "the bucket does not exist; create it first"),
            (Some(401 | 403), _) | (_, Some("ExpiredToken" | "InvalidToken")) => {
                (ErrorKind::PermissionDenied, "access is denied; check the credentials and their permissions")
            }
            (Some(429), _) | (_, Some("SlowDown")) => {
                (ErrorKind::Other, "the S3 server keeps throttling requests; try again later")
            }
            (Some(412), _) => (ErrorKind::Other, "the object was replaced while it was read"),
            (Some(500..), _) => (ErrorKind::Other, "the S3 server has failed; try again later"),
            (Some(_), _) => (ErrorKind::Other, "the request was refused; check AWS_REGION and AWS_ENDPOINT_URL"),
            (None, _) => {
                (ErrorKind::Other, "the reply is a redirect or invalid; check AWS_REGION and AWS_ENDPOINT_URL")
            }
        };
        let reply = Vec::from_iter(status.map(|it| format!("HTTP {it}")).into_iter().chain(code.map(str::to_owned)));
        Self::new(kind, if reply.is_empty() { problem.to_owned() } else { format!("{problem} ({})", reply.join(", ")) })
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        Self::new(failure.kind, failure.message)
    }
}
