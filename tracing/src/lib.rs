//! The `tracing` crate, with event macros that escape control characters and never panic. The workspace depends on this
//! crate under the name `tracing`.
//!
//! Errors, panics and paths carry text from applications and peers, and subscribers print a `%` or `?` field as it is.
//!
//! Invariants:
//! - The message and the formatted fields of an event are [`Printable`], so they cannot forge a log line or drive a
//!   terminal. Other fields keep their types; subscribers quote strings themselves.
//! - A panic of the subscriber loses only its event. The usual subscriber panics if it cannot write to standard error.
//! - A warning that repeats is summarized, so it cannot flood the log.

#![forbid(unsafe_code)]

mod repeats;

use std::fmt::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

#[doc(hidden)]
pub use repeats::Repeats;
pub use tracing::*;

/// Formats a value, and escapes the characters that a terminal would interpret.
pub struct Printable<T>(pub T);

impl<T: fmt::Display> fmt::Display for Printable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(Escaping(f), "{}", self.0)
    }
}

impl<T: fmt::Debug> fmt::Debug for Printable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(Escaping(f), "{:?}", self.0)
    }
}

struct Escaping<W>(W);

impl<W: Write> Write for Escaping<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.chars().try_for_each(|c| {
            // The characters in these Unicode ranges separate lines or reorder text.
            if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
                write!(self.0, "{}", c.escape_default())
            } else {
                self.0.write_char(c)
            }
        })
    }
}

/// Runs `emit`, and ignores its panic.
#[doc(hidden)]
#[inline]
pub fn contain(emit: impl FnOnce()) {
    drop(catch_unwind(AssertUnwindSafe(emit)));
}

/// Moves the event's fields into the macro's bracketed list one by one, and emits the event when only the message is
/// left.
#[doc(hidden)]
#[macro_export]
macro_rules! escaped_event {
    ($level:ident [$($done:tt)*] $($name:ident).+ = %$value:expr, $($rest:tt)+) => {
        $crate::escaped_event!($level [$($done)* $($name).+ = %$crate::Printable(&$value),] $($rest)+)
    };
    ($level:ident [$($done:tt)*] $($name:ident).+ = ?$value:expr, $($rest:tt)+) => {
        $crate::escaped_event!($level [$($done)* $($name).+ = ?$crate::Printable(&$value),] $($rest)+)
    };
    ($level:ident [$($done:tt)*] $($name:ident).+ $(= $value:expr)?, $($rest:tt)+) => {
        $crate::escaped_event!($level [$($done)* $($name).+ $(= $value)?,] $($rest)+)
    };
    ($level:ident [$($done:tt)*] $sigil:tt $($name:ident).+, $($rest:tt)+) => {
        $crate::escaped_event!($level [$($done)*] $($name).+ = $sigil $($name).+, $($rest)+)
    };
    ($level:ident [$($done:tt)*] $($message:tt)+) => {
        $crate::contain(|| {
            $crate::event!($crate::Level::$level, { $($done)* }, "{}", $crate::Printable(format_args!($($message)+)))
        })
    };
}

/// Logs fields and a message at the error level.
#[macro_export]
macro_rules! error {
    ($($event:tt)+) => { $crate::escaped_event!(ERROR [] $($event)+) };
}

/// Logs fields and a message at the warn level, or at the debug level if this thread keeps repeating the warning. A
/// summary has the field `repeats`.
#[macro_export]
macro_rules! warn {
    ($($event:tt)+) => {{
        ::std::thread_local!(static REPEATS: $crate::Repeats = const { $crate::Repeats::new() });
        match REPEATS.with(|repeats| repeats.count(::std::time::Instant::now())) {
            Some(repeats) => $crate::escaped_event!(WARN [repeats = repeats,] $($event)+),
            None => $crate::escaped_event!(DEBUG [] $($event)+),
        }
    }};
}

/// Logs fields and a message at the warn level, for callers that limit their own rate.
#[macro_export]
macro_rules! warn_each {
    ($($event:tt)+) => { $crate::escaped_event!(WARN [] $($event)+) };
}

/// Logs fields and a message at the info level.
#[macro_export]
macro_rules! info {
    ($($event:tt)+) => { $crate::escaped_event!(INFO [] $($event)+) };
}

/// Logs fields and a message at the debug level.
#[macro_export]
macro_rules! debug {
    ($($event:tt)+) => { $crate::escaped_event!(DEBUG [] $($event)+) };
}

/// Logs fields and a message at the trace level.
#[macro_export]
macro_rules! trace {
    ($($event:tt)+) => { $crate::escaped_event!(TRACE [] $($event)+) };
}
