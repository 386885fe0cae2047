//! `EXPIRE` and its family. Deadlines follow the date of the hosts, so the clock of a front end does not matter.

use super::{integer, is};
use crate::keys::{Expiry, Keys, milliseconds};
use crate::{Error, Result};
use std::time::SystemTime;

/// How a command or an option states a time.
#[derive(Clone, Copy)]
pub(super) struct Time {
    unit_ms: i64,
    is_date: bool,
}

impl Time {
    /// The names of the family have a `P` in front for milliseconds, and end in `AT` or `TIME` for a date.
    pub(super) fn of_command(name: &str) -> Self {
        let unit_ms = if name.starts_with('P') { 1 } else { 1_000 };
        Self { unit_ms, is_date: name.ends_with("AT") || name.ends_with("TIME") }
    }

    pub(super) fn of_option(word: &[u8]) -> Option<Self> {
        ["EX", "PX", "EXAT", "PXAT"].into_iter().find(|name| is(word, name)).map(Self::of_command)
    }

    /// Parses the time of a command that sets a value.
    pub(super) fn positive(self, command: &str, word: &[u8]) -> Result<Expiry> {
        match self.parse(command, word)? {
            ..=0 => Err(invalid_time(command)),
            date if self.is_date => Ok(Expiry::At(date)),
            lifetime => Ok(Expiry::In(lifetime)),
        }
    }

    /// Returns milliseconds. The local clock is good enough to refuse a lifetime whose end overflows.
    fn parse(self, command: &str, word: &[u8]) -> Result<i64> {
        let start = if self.is_date { 0 } else { milliseconds(SystemTime::now()) };
        let time = integer(word)?.checked_mul(self.unit_ms).filter(|time| time.checked_add(start).is_some());
        time.ok_or_else(|| invalid_time(command))
    }
}

/// Returns whether the key has got the deadline. A deadline in the past deletes the key.
pub(super) async fn expire(
    keys: &mut Keys<'_>,
    name: &str,
    key: &[u8],
    word: &[u8],
    options: &[&[u8]],
) -> Result<bool> {
    const CONDITIONS: [&str; 4] = ["NX", "XX", "GT", "LT"];
    if let Some(word) = options.iter().find(|word| !CONDITIONS.iter().any(|condition| is(word, condition))) {
        return Err(format!("Unsupported option {}", super::shown(word)).into());
    }
    let [nx, xx, gt, lt] = CONDITIONS.map(|condition| options.iter().any(|word| is(word, condition)));
    if nx && (xx || gt || lt) {
        return Err("NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if gt && lt {
        return Err("GT and LT options at the same time are not compatible".into());
    }
    let time = Time::of_command(name);
    let number = time.parse(name, word)?;
    keys.transaction("expiry")?;
    let Some(old) = keys.get(key).await? else { return Ok(false) };
    let date = if time.is_date { number } else { keys.now().await?.saturating_add(number) };
    let is_refused = match old.expires_at {
        Some(current) => nx || gt && date <= current || lt && date >= current,
        None => xx || gt,
    };
    if !is_refused {
        keys.put(key, &old.bytes, Expiry::At(date)).await?;
    }
    Ok(!is_refused)
}

/// Returns whether the key had a deadline.
pub(super) async fn persist(keys: &mut Keys<'_>, key: &[u8]) -> Result<bool> {
    let Some(old) = keys.get(key).await?.filter(|old| old.expires_at.is_some()) else { return Ok(false) };
    keys.put(key, &old.bytes, Expiry::Never).await.map(|()| true)
}

/// Returns the key's remaining time or its deadline, -1 if the key does not expire, and -2 if it does not exist.
pub(super) async fn report(keys: &Keys<'_>, name: &str, key: &[u8]) -> Result<i64> {
    let Some(value) = keys.get(key).await? else { return Ok(-2) };
    let Some(date) = value.expires_at else { return Ok(-1) };
    let Time { unit_ms, is_date } = Time::of_command(name);
    let time = if is_date { date } else { (date - keys.now().await?).max(0) };
    Ok(time.saturating_add(unit_ms / 2) / unit_ms)
}

fn invalid_time(command: &str) -> Error {
    format!("invalid expire time in '{}' command", command.to_ascii_lowercase()).into()
}
