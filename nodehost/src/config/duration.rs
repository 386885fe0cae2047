//! The syntax of times in configuration files and flags.

use std::time::Duration;

/// Parses a time as a [`ConfigFile`](crate::ConfigFile) does: `250ms`, `1.5s` or `1h 30m`. Returns `None` if the text
/// is malformed or the time does not fit.
///
/// # Examples
/// ```
/// # use std::time::Duration;
/// assert_eq!(longboat::parse_duration("1m 30s"), Some(Duration::from_secs(90)));
/// assert_eq!(longboat::parse_duration("90"), None);
/// ```
pub fn parse_duration(mut text: &str) -> Option<Duration> {
    // `humantime` can panic on an overflow while it adds up terms such as `1h 30m`, so pass it one term at a time.
    let mut sum = Duration::ZERO;
    loop {
        let unit = text.find(char::is_alphabetic).unwrap_or(text.len());
        let end = text[unit..].find(|c: char| c.is_ascii_digit()).map_or(text.len(), |next| unit + next);
        sum = sum.checked_add(humantime::parse_duration(&text[..end]).ok()?)?;
        text = &text[end..];
        if text.is_empty() {
            return Some(sum);
        }
    }
}
