//! Describes a failed request.
//!
//! Invariant: of a server's reply, only the status and the error code are kept. S3 repeats the access key and the
//! session token in its other fields, and these descriptions reach logs and manifests.

use object_store::client::HttpError;
use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};

const CODE_BYTES_MAX: usize = 64;
/// With [`THROTTLING_CODES`], the codes that Amazon's SDKs repeat whatever the status.
const TRANSIENT_CODES: [&str; 5] =
    ["RequestTimeout", "RequestTimeoutException", "PriorRequestNotComplete", "BadDigest", "IDPCommunicationError"];
const THROTTLING_CODES: [&str; 14] = [
    "BandwidthLimitExceeded",
    "EC2ThrottledException",
    "KMS.ThrottlingException",
    "LimitExceededException",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "TransactionInProgressException",
];

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) kind: ErrorKind,
    /// Empty unless the server has refused the request.
    pub(super) refusal: Refusal,
    message: String,
}

/// What is kept of a server's error reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) status: Option<u16>,
    pub(super) code: Option<String>,
}

impl Failure {
    pub(super) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, refusal: Refusal::default(), message: message.into() }
    }

    pub(super) fn other(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Other, message)
    }

    /// Whether the server has said that an object is missing or too short.
    pub(super) fn is_of_object(&self) -> bool {
        matches!(self.kind, ErrorKind::NotFound | ErrorKind::UnexpectedEof)
    }
}

impl Refusal {
    /// Takes the error code from the XML in `body`.
    pub(super) fn new(status: Option<u16>, body: &str) -> Self {
        let code = body.split_once("<Code>").and_then(|(_, rest)| Some(rest.split_once("</Code>")?.0));
        let is_code =
            |code: &&str| code.len() <= CODE_BYTES_MAX && code.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
        Self { status, code: code.filter(is_code).map(str::to_owned) }
    }

    pub(super) fn is_transient(&self) -> bool {
        self.code.as_deref().is_some_and(|code| TRANSIENT_CODES.contains(&code) || THROTTLING_CODES.contains(&code))
    }

    /// Some stores answer a failed condition with 304, which redirects nowhere.
    pub(super) fn is_redirect(&self) -> bool {
        matches!(self.status, Some(301..=303 | 307 | 308))
    }

    /// Gives advice only where the status or the code shows the cause.
    fn explain(&self) -> (ErrorKind, &'static str) {
        let problem = match (self.status, self.code.as_deref().unwrap_or_default()) {
            (_, "NoSuchKey") => return (ErrorKind::NotFound, "there is no such object"),
            (_, "InvalidRange") => return (ErrorKind::UnexpectedEof, "the object is too short"),
            (_, "NoSuchBucket") => "the bucket does not exist; create it first",
            (_, "RequestTimeTooSkewed") => "the clocks of this machine and of the S3 server differ; correct them",
            (_, "InvalidObjectState") => "the object is archived; restore it from its storage class first",
            (_, "RequestTimeout") => "requests keep timing out on their way to the S3 server; check the network",
            (_, "BadDigest") => "uploads keep arriving at the S3 server with a wrong checksum",
            (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException") => {
                "the request is signed for another region; check AWS_REGION"
            }
            _ if self.is_redirect() => "the bucket is at another address; check AWS_REGION and AWS_ENDPOINT_URL",
            (status, code) if status == Some(429) || THROTTLING_CODES.contains(&code) => {
                "the S3 server keeps throttling requests; try again later"
            }
            (_, code) if code.starts_with("KMS.") => {
                "the S3 server cannot use the KMS key; check the key in AWS_SSE_KMS_KEY_ID, or else the bucket's key"
            }
            (Some(401 | 403), "")
            | (_, "AccessDenied" | "InvalidAccessKeyId" | "SignatureDoesNotMatch")
            | (_, "ExpiredToken" | "InvalidToken") => {
                return (ErrorKind::PermissionDenied, "access is denied; check the credentials and their permissions");
            }
            (Some(401 | 403), _) => return (ErrorKind::PermissionDenied, "access is denied"),
            (Some(404), "") => "the server does not answer as an S3 server does; check AWS_ENDPOINT_URL",
            (Some(501), _) => "the S3 server does not support the request",
            (Some(500..), _) | (_, "InternalError") => "the S3 server has failed; try again later",
            (None, "") => "the S3 server or the source of the credentials has sent an invalid reply",
            _ => "the S3 server has refused the request",
        };
        (ErrorKind::Other, problem)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.status.map(|status| format!("HTTP {status}"));
        f.write_str(&Vec::from_iter(status.into_iter().chain(self.code.clone())).join(", "))
    }
}

impl Error for Refusal {}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let (kind, problem) = refusal.explain();
        let message = if refusal == Refusal::default() { problem.to_owned() } else { format!("{problem} ({refusal})") };
        Self { kind, refusal, message }
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        if let Some(refusal) = causes(&error).find_map(|cause| cause.downcast_ref::<Refusal>()) {
            return refusal.clone().into();
        }
        if let Some(cause) = causes(&error).skip_while(|cause| !cause.is::<HttpError>()).last() {
            let advice = connection_advice(&cause.to_string());
            return Self::other(format!("the connection to the S3 server has failed: {cause}{advice}"));
        }
        // Parse the error's text, because `object_store` has no public error type with the HTTP status and body.
        let text = error.to_string();
        let status = text.split_once("status code: ").and_then(|(_, rest)| rest.get(..3)?.parse::<u16>().ok());
        if status.is_none() && text.contains("token file") {
            return Self::other(
                "cannot read the file in AWS_WEB_IDENTITY_TOKEN_FILE or AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            );
        }
        Refusal::new(status, &text).into()
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        Self::new(failure.kind, failure.message)
    }
}

/// The remedy for a failed connection, if its `cause` shows one.
fn connection_advice(cause: &str) -> &'static str {
    if cause.contains("UnknownIssuer") {
        "; no trusted CA has signed the server's certificate, so put its CA into SSL_CERT_FILE"
    } else if cause.contains("InvalidContentType") {
        "; the server does not speak TLS, so check the port in AWS_ENDPOINT_URL, or use http:// and AWS_ALLOW_HTTP=true"
    } else if cause.contains("Connection refused") {
        "; check that the server runs, and the address in AWS_ENDPOINT_URL or in a proxy's variable"
    } else {
        ""
    }
}

/// Whether TLS has rejected the server's certificate. Layers of `io::Error` hide the type of that error.
pub(super) fn is_of_certificate(error: &HttpError) -> bool {
    causes(error).any(|cause| cause.to_string().contains("invalid peer certificate"))
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |cause| (*cause).source())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_scheme_or_port_names_the_variable_of_the_endpoint() {
        assert!(connection_advice("received corrupt message of type InvalidContentType").contains("http://"));
        assert!(connection_advice("Connection refused (os error 111)").contains("AWS_ENDPOINT_URL"));
        assert_eq!(connection_advice("operation timed out"), "");
    }
}
