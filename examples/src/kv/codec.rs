//! The encoding of commands in the log: a tag, the key's length in four bytes, the key, and the value if there is one.
//!
//! The value of `INCR_BY` is the amount in eight bytes. A transaction has an empty key, and its value is a sequence of
//! steps, each preceded by its length in four bytes. Numbers are little-endian. Release 0.1.0 knows tags 1 to 5.
//! `RESHARD` has an empty key and a value in the postcard format, as do the results and queries that hosts exchange.

use super::{Answer, Command, Output, Query, Step, When};
use ::bytes::{BufMut, Bytes, BytesMut};
use longboat::{Codec, CodecError, Payload, Postcard};

const SET: u8 = 1;
const SET_ABSENT: u8 = 2;
const SET_PRESENT: u8 = 3;
const DEL: u8 = 4;
const INCR: u8 = 5;
const INCR_BY: u8 = 6;
const TRANSACTION: u8 = 7;
const GET: u8 = 8;
const EXISTS: u8 = 9;
const COUNT: u8 = 10;
const RESHARD: u8 = 11;

impl Command {
    /// Whether release 0.1.0 can decode this command.
    pub fn is_understood_by_old_builds(&self) -> bool {
        matches!(self, Self::Set { .. } | Self::Del { .. } | Self::Incr { by: 1, .. })
    }
}

impl Codec for Command {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Set { key, value, when: When::Always } => put(out, SET, key, value),
            Self::Set { key, value, when: When::Absent } => put(out, SET_ABSENT, key, value),
            Self::Set { key, value, when: When::Present } => put(out, SET_PRESENT, key, value),
            Self::Del { key } => put(out, DEL, key, &[]),
            Self::Incr { key, by: 1 } => put(out, INCR, key, &[]),
            Self::Incr { key, by } => put(out, INCR_BY, key, &by.to_le_bytes()),
            Self::Transaction(steps) => {
                put(out, TRANSACTION, &[], &[]);
                steps.iter().for_each(|step| put_step(out, step));
            }
            Self::Reshard { operation, step } => {
                put(out, RESHARD, &[], &[]);
                Postcard((*operation, step.clone())).encode(out);
            }
        }
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        let bytes = payload.as_slice();
        let command = match bytes {
            [TRANSACTION, 0, 0, 0, 0, steps @ ..] => decode_steps(steps).map(Self::Transaction),
            [RESHARD, 0, 0, 0, 0, rest @ ..] => {
                let Postcard((operation, step)) = Postcard::decode(Payload::borrowed(rest))?;
                Some(Self::Reshard { operation, step })
            }
            _ => decode_step(bytes).and_then(|step| if let Step::Write(command) = step { Some(command) } else { None }),
        };
        command.ok_or_else(|| CodecError(format!("malformed command of {} bytes", bytes.len())))
    }
}

macro_rules! postcard_codec {
    ($($name:ty),*) => {$(
        impl Codec for $name {
            fn encode(&self, out: &mut BytesMut) {
                Postcard(self.clone()).encode(out);
            }

            fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
                Postcard::decode(payload).map(|decoded| decoded.0)
            }
        }
    )*};
}

postcard_codec!(Output, Query, Answer);

/// Serializes `Bytes` as one block.
pub(super) mod bytes {
    use ::bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(in crate::kv) fn serialize<S: Serializer>(bytes: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    pub(in crate::kv) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        <&[u8]>::deserialize(from).map(Bytes::copy_from_slice)
    }
}

pub(super) mod optional_bytes {
    use ::bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Block(#[serde(with = "super::bytes")] Bytes);

    pub(in crate::kv) fn serialize<S: Serializer>(bytes: &Option<Bytes>, to: S) -> Result<S::Ok, S::Error> {
        bytes.clone().map(Block).serialize(to)
    }

    pub(in crate::kv) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bytes>, D::Error> {
        Ok(Option::<Block>::deserialize(from)?.map(|block| block.0))
    }
}

fn put(out: &mut BytesMut, tag: u8, key: &[u8], value: &[u8]) {
    out.reserve(5 + key.len() + value.len());
    out.put_u8(tag);
    out.put_u32_le(key.len() as u32);
    out.put_slice(key);
    out.put_slice(value);
}

fn put_step(out: &mut BytesMut, step: &Step) {
    out.put_u32_le(0);
    let start = out.len();
    match step {
        Step::Write(command) => command.encode(out),
        Step::Read(Query::Get(key)) => put(out, GET, key, &[]),
        Step::Read(Query::Exists(key)) => put(out, EXISTS, key, &[]),
        Step::Read(Query::Count) => put(out, COUNT, &[], &[]),
        Step::Read(query) => unreachable!("{query:?} cannot be a step of a transaction"),
    }
    let length = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&length.to_le_bytes());
}

/// Splits off a field that is preceded by its length.
fn split_field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn decode_steps(mut bytes: &[u8]) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    while !bytes.is_empty() {
        let (step, rest) = split_field(bytes)?;
        steps.push(decode_step(step)?);
        bytes = rest;
    }
    Some(steps)
}

/// Refuses a transaction, so that they cannot nest.
fn decode_step(bytes: &[u8]) -> Option<Step> {
    let (&tag, rest) = bytes.split_first()?;
    let (key, value) = split_field(rest)?;
    // Copied: a slice of the log would keep a whole run of it in memory.
    let key = Bytes::copy_from_slice(key);
    let set = |key, when| Step::Write(Command::Set { key, value: Bytes::copy_from_slice(value), when });
    Some(match (tag, value) {
        (SET, _) => set(key, When::Always),
        (SET_ABSENT, _) => set(key, When::Absent),
        (SET_PRESENT, _) => set(key, When::Present),
        (DEL, []) => Step::Write(Command::Del { key }),
        (INCR, []) => Step::Write(Command::Incr { key, by: 1 }),
        (INCR_BY, _) => Step::Write(Command::Incr { key, by: i64::from_le_bytes(value.try_into().ok()?) }),
        (GET, []) => Step::Read(Query::Get(key)),
        (EXISTS, []) => Step::Read(Query::Exists(key)),
        (COUNT, []) => Step::Read(Query::Count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(command: &Command) -> Bytes {
        let mut out = BytesMut::new();
        command.encode(&mut out);
        out.freeze()
    }

    fn decode(bytes: &[u8]) -> Option<Command> {
        Command::decode(Payload::new(&Bytes::copy_from_slice(bytes), 0..bytes.len())).ok()
    }

    #[test]
    fn commands_round_trip() {
        let set =
            |key: &'static str, value: &'static str, when| Command::Set { key: key.into(), value: value.into(), when };
        let mut all = vec![
            set("k", "v", When::Always),
            set("k", "", When::Absent),
            set("", "v", When::Present),
            Command::Del { key: "k".into() },
            Command::Incr { key: "k".into(), by: 1 },
            Command::Incr { key: "k".into(), by: i64::MIN },
        ];
        let reads = [Query::Get("k".into()), Query::Exists("".into()), Query::Count].map(Step::Read);
        all.push(Command::Transaction(all.iter().cloned().map(Step::Write).chain(reads).collect()));
        all.push(Command::Transaction(Vec::new()));
        all.push(Command::Reshard { operation: 7, step: crate::kv::Reshard::Assign(3..9) });
        for command in all {
            let bytes = encode(&command);
            assert_eq!(command.is_understood_by_old_builds(), bytes[0] <= INCR, "{command:?}");
            assert_eq!(decode(&bytes), Some(command));
        }
    }

    #[test]
    fn malformed_commands_are_refused() {
        let del = encode(&Command::Del { key: "key".into() });
        (0..del.len()).for_each(|length| assert_eq!(decode(&del[..length]), None, "{length} bytes"));
        let nested = encode(&Command::Transaction(vec![Step::Write(Command::Transaction(Vec::new()))]));
        for bad in [
            &[0, 0, 0, 0, 0][..],
            &[GET, 0, 0, 0, 0],
            &[DEL, 0, 0, 0, 0, 1],
            &[INCR_BY, 0, 0, 0, 0, 1],
            &[SET, 255, 255, 255, 255],
            &[TRANSACTION, 0, 0, 0, 0, 9, 0, 0, 0],
            &[RESHARD, 0, 0, 0, 0, 7],
            &nested,
        ] {
            assert_eq!(decode(bad), None, "{bad:?}");
        }
    }
}
