//! The simulated in-memory state machine: a list to which unique serial numbers are appended.
//!
//! An append returns its position and a read returns the list's length, so linearizability can be checked online.

use crate::env::clock::HostClock;
use crate::hash::Hash64;
use crate::machines::concurrent::ConcurrentList;
use bytes::{BufMut, BytesMut};
use longboat_raft::Index;
use longboat_rsm::{
    Codec, CodecError, Concurrent, DynMachine, Machine, MachineError, OutputCodec, Payload, StateMachine,
};
use std::io;
use std::sync::Arc;

/// Bytes of a snapshot that are written or read at a time.
const PART: usize = 4096;

/// Appends a serial number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Add {
    /// Never used twice in a simulation.
    pub serial: u64,
    /// The number of filler bytes in the payload.
    pub padding: usize,
}

impl Codec for Add {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.serial);
        out.put_bytes(self.serial as u8, self.padding);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        let serial = serial_of(&payload).ok_or_else(|| CodecError(format!("{} bytes", payload.len())))?;
        Ok(Self { serial, padding: payload.len() - 8 })
    }
}

/// The serial number in an encoded [`Add`].
pub fn serial_of(payload: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*payload.first_chunk::<8>()?))
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The length of the list.
    pub count: u64,
}

/// A list's running hash and snapshot format. The serial numbers are stored separately.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct List {
    chain: u64,
    /// Bytes of padding in a snapshot, so that it spans several chunks.
    ballast: usize,
}

impl List {
    pub(crate) fn new(ballast: usize) -> Self {
        Self { ballast, ..Self::default() }
    }

    pub(crate) fn add(&mut self, serial: u64) {
        let mut hash = Hash64::new();
        self.chain = hash.word(self.chain).word(serial).value();
    }

    /// The state hash, given the list's length.
    pub(crate) fn hash(&self, len: usize) -> u64 {
        let mut hash = Hash64::new();
        hash.word(self.chain).word(len as u64).value()
    }

    pub(crate) fn save(&self, serials: &[u64], out: &mut dyn io::Write) -> Result<(), MachineError> {
        out.write_all(&(serials.len() as u64).to_le_bytes())?;
        for serials in serials.chunks(PART / 8) {
            let words: Vec<u8> = serials.iter().flat_map(|serial| serial.to_le_bytes()).collect();
            out.write_all(&words)?;
        }
        let part = [self.chain as u8; PART];
        for at in (0..self.ballast).step_by(PART) {
            out.write_all(&part[..PART.min(self.ballast - at)])?;
        }
        Ok(())
    }

    /// Restores the hash from a snapshot and returns the snapshot's serial numbers.
    pub(crate) fn recover(&mut self, input: &mut dyn io::Read) -> Result<Vec<u64>, MachineError> {
        let (mut word, mut part) = ([0; 8], [0; PART]);
        input.read_exact(&mut word)?;
        *self = Self::new(self.ballast);
        let (mut serials, mut left) = (Vec::new(), u64::from_le_bytes(word) as usize);
        while left > 0 {
            let words = &mut part[..8 * left.min(PART / 8)];
            input.read_exact(words)?;
            left -= words.len() / 8;
            serials.extend(words.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word)));
        }
        serials.iter().for_each(|serial| self.add(*serial));
        let (mut ballast, fill) = (0, [self.chain as u8; PART]);
        loop {
            let count = input.read(&mut part)?;
            ballast += count;
            let is_right = part[..count] == fill[..count];
            if count == 0 && ballast == self.ballast {
                return Ok(serials);
            }
            if count == 0 || !is_right {
                return Err(MachineError::user("the snapshot's padding is corrupt"));
            }
        }
    }
}

/// The list as an in-memory state machine.
#[derive(Debug, Default)]
pub struct Ledger {
    serials: Vec<u64>,
    list: List,
    /// The nanoseconds that each command takes on this clock.
    cost: Option<(Arc<HostClock>, u64)>,
}

impl Ledger {
    /// An empty list whose snapshots have `ballast` bytes of padding.
    pub fn new(ballast: usize) -> Self {
        Self { serials: Vec::new(), list: List::new(ballast), cost: None }
    }
}

impl StateMachine for Ledger {
    type Command = Add;
    type Output = u64;
    type Query = ();
    type Answer = Seen;

    fn apply(&mut self, _index: Index, command: Add) -> Result<u64, MachineError> {
        if let Some((clock, nanos)) = &self.cost {
            clock.spend(*nanos);
        }
        self.serials.push(command.serial);
        self.list.add(command.serial);
        Ok(self.serials.len() as u64)
    }

    fn lookup(&self, _query: ()) -> Result<Seen, MachineError> {
        Ok(Seen { count: self.serials.len() as u64 })
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.list.save(&self.serials, out)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.serials = self.list.recover(input)?;
        Ok(())
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.list.hash(self.serials.len()))
    }
}

/// An empty [`Ledger`], or a [`ConcurrentList`] if `has_views`.
pub(crate) fn empty(ballast: usize, has_views: bool) -> Box<dyn DynMachine> {
    if has_views { Concurrent(ConcurrentList::new(ballast)).into_dyn() } else { Ledger::new(ballast).into_dyn() }
}

/// A [`Ledger`] whose commands each take `nanos` on the host's clock.
pub(crate) fn slow(clock: Arc<HostClock>, nanos: u64) -> Box<dyn DynMachine> {
    Ledger { cost: Some((clock, nanos)), ..Ledger::default() }.into_dyn()
}
