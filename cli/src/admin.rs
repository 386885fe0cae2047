//! Sends a request to a running host, and distinguishes a host that is working on the request from a host that is
//! stopped or hung.
//!
//! A request may be silent for much longer than its timeout. So a silent host is pinged on a second connection. Every
//! release answers a ping at once, if only with an error.

use longboat::{AdminClient, AdminError};
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// The silence before the first ping, and between two pings.
const FIRST_PING: Duration = Duration::from_millis(200);
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A ping may take as long as the request's timeout, within these bounds.
const PING_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const PING_TIMEOUT_MAX: Duration = Duration::from_secs(30);

enum Line {
    Progress(Value),
    Last(Result<Value, AdminError>),
}

/// Like [`AdminClient::request`] with the limit `silence_max`, but fails sooner if the host answers nothing at all.
pub(crate) fn request(
    client: &AdminClient,
    request: &Value,
    silence_max: Duration,
    mut progress: impl FnMut(Value),
) -> Result<Value, AdminError> {
    let (sender, lines) = channel();
    let (sending, sent) = (client.clone(), request.clone());
    let send = move || {
        let result = sending.request(&sent, silence_max, |line| drop(sender.send(Line::Progress(line))));
        drop(sender.send(Line::Last(result)));
    };
    if std::thread::Builder::new().spawn(send).is_err() {
        return client.request(request, silence_max, progress);
    }
    // If a request carries no timeout, its `silence_max` is its timeout.
    let ping_timeout = timeout_of(request).clamp(PING_TIMEOUT_MIN, PING_TIMEOUT_MAX).min(silence_max);
    let (mut pause, mut unanswered) = (FIRST_PING, None);
    loop {
        match lines.recv_timeout(pause) {
            Ok(Line::Progress(line)) => {
                progress(line);
                (pause, unanswered) = (PING_INTERVAL, None);
            }
            Ok(Line::Last(result)) => return result,
            Err(RecvTimeoutError::Timeout) => {
                unanswered.map_or(Ok(()), Err)?;
                unanswered = ping(client, ping_timeout);
                // A line may have arrived meanwhile.
                pause = if unanswered.is_some() { Duration::ZERO } else { PING_INTERVAL };
            }
            Err(RecvTimeoutError::Disconnected) => unreachable!("the thread sends a last line"),
        }
    }
}

/// Returns the error of a ping that has timed out.
fn ping(client: &AdminClient, timeout: Duration) -> Option<AdminError> {
    client.request(&json!({ "command": "ping" }), timeout, drop).err().filter(|error| match error {
        AdminError::NoResult { source, .. } | AdminError::Connect { source, .. } => {
            matches!(source.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock)
        }
        _ => false,
    })
}

/// The `--timeout` that a request carries.
fn timeout_of(request: &Value) -> Duration {
    let places = ["/timeout_ms", "/args/timeout_ms", "/options/stall_timeout_ms"];
    places.into_iter().find_map(|place| request.pointer(place)?.as_u64()).map_or(Duration::MAX, Duration::from_millis)
}
