//! The HTTP/1 of the metrics listener: parses a request's head and formats a response. It does no I/O.
//!
//! Invariant: a response never contains any part of the request.

/// The size limit of a request's head. A body is never read.
pub(crate) const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;

/// A resource of the listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Metrics,
    Health,
    Readiness,
}

/// The reason why an HTTP request is rejected with a 4xx status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    Malformed,
    NotFound,
    Method,
    TooLarge,
}

/// A complete request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) route: Result<Route, Rejection>,
    /// False for `HEAD`.
    wants_body: bool,
}

/// A response, before it is formatted for a request.
#[derive(Debug)]
pub(crate) struct Response {
    status: &'static str,
    content_type: &'static str,
    body: String,
}

impl Request {
    /// Parses the bytes received so far. Returns `None` if more bytes are needed, which never happens at the size
    /// limit.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Request::new(&mut headers);
        let route = match head.parse(&bytes[..bytes.len().min(REQUEST_BYTES_MAX)]) {
            Ok(httparse::Status::Partial) if bytes.len() < REQUEST_BYTES_MAX => return None,
            Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => Err(Rejection::TooLarge),
            Err(_) => Err(Rejection::Malformed),
            Ok(_) if !matches!(head.method, Some("GET" | "HEAD")) => Err(Rejection::Method),
            Ok(_) => match head.path.and_then(|target| target.split('?').next()) {
                Some("/metrics") => Ok(Route::Metrics),
                Some("/healthz") => Ok(Route::Health),
                Some("/readyz") => Ok(Route::Readiness),
                _ => Err(Rejection::NotFound),
            },
        };
        Some(Self { route, wants_body: head.method != Some("HEAD") })
    }
}

impl Response {
    pub(crate) fn metrics(body: String) -> Self {
        Self { status: "200 OK", content_type: "text/plain; version=0.0.4; charset=utf-8", body }
    }

    /// The answer to a probe, with the reason if it fails.
    pub(crate) fn probe(outcome: Result<(), &str>) -> Self {
        match outcome {
            Ok(()) => Self::plain("200 OK", "ok"),
            Err(reason) => Self::plain("503 Service Unavailable", reason),
        }
    }

    pub(crate) fn rejection(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Malformed => Self::plain("400 Bad Request", "not an HTTP/1 request"),
            Rejection::NotFound => Self::plain("404 Not Found", "use /metrics, /healthz or /readyz"),
            Rejection::Method => Self::plain("405 Method Not Allowed", "use GET or HEAD"),
            Rejection::TooLarge => Self::plain(
                "431 Request Header Fields Too Large",
                &format!("a request may have {REQUEST_BYTES_MAX} bytes and {HEADERS_MAX} headers"),
            ),
        }
    }

    fn plain(status: &'static str, line: &str) -> Self {
        Self { status, content_type: "text/plain; charset=utf-8", body: format!("{line}\n") }
    }

    pub(crate) fn format(&self, request: Request) -> Vec<u8> {
        let (Self { status, content_type, body }, length) = (self, self.body.len());
        let body = if request.wants_body { body.as_str() } else { "" };
        let text = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\nAllow: GET, HEAD\r\n\
             Cache-Control: no-store\r\nConnection: close\r\n\r\n{body}"
        );
        text.into_bytes()
    }
}
