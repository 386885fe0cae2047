//! Serde for [`ClientSession`] and [`Series`]. Deserializing accepts only states that their methods can reach.

use super::{ClientSession, Series};
use crate::session::SESSION_WINDOW;
use longboat_raft::SessionId;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Valid sequence numbers. The upper bound leaves room to keep counting without overflow.
const SERIES: RangeInclusive<u64> = 1..=u64::MAX / 2;

/// The serialized fields. Binary formats depend on their order.
#[derive(Serialize, Deserialize)]
#[serde(remote = "ClientSession", rename = "ClientSession")]
struct Fields {
    id: SessionId,
    next: u64,
    responded_to: u64,
    arrived: BTreeSet<u64>,
}

impl Serialize for ClientSession {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Fields::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for ClientSession {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let session = Fields::deserialize(deserializer)?;
        check(&session).map_err(|problem| D::Error::custom(format_args!("invalid client session: {problem}")))?;
        Ok(session)
    }
}

fn check(session: &ClientSession) -> Result<(), String> {
    let &ClientSession { next, responded_to, ref arrived, .. } = session;
    if !SERIES.contains(&next) || responded_to >= next {
        return Err(format!("next is {next}; it must be above responded_to, {responded_to}, and below 2^63"));
    }
    if session.is_noop() {
        let is_blank = responded_to == 0 && arrived.is_empty();
        return if is_blank { Ok(()) } else { Err("a no-op session tracks no results".to_owned()) };
    }
    let open = next - 1 - responded_to;
    if open > SESSION_WINDOW as u64 {
        return Err(format!("its window spans {open} commands; the limit is {SESSION_WINDOW}"));
    }
    // A result that directly follows `responded_to` would have advanced `responded_to`.
    match arrived.iter().find(|series| !(responded_to + 2..next).contains(series)) {
        Some(series) => Err(format!("result {series} cannot have arrived out of order")),
        None => Ok(()),
    }
}

impl Serialize for Series {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.0)
    }
}

impl<'de> Deserialize<'de> for Series {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match u64::deserialize(deserializer)? {
            series if SERIES.contains(&series) => Ok(Self(series)),
            series => Err(D::Error::custom(format_args!("series is {series}; it must be from 1 to 2^63 - 1"))),
        }
    }
}
