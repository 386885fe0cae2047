//! Connects postcard to `Read` and `Write`, with a size limit.
//!
//! Postcard's own adapters discard I/O errors and need a scratch buffer of a fixed size. The adapters here keep the
//! error, and allocate only for bytes that the input really has.

use super::state::StateError;
use postcard::{de_flavors, ser_flavors};
use std::cell::OnceCell;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};

/// Counts bytes against the limit, and keeps the first error, which postcard's error type cannot carry.
struct Meter {
    bytes: u64,
    bytes_max: u64,
    error: Option<StateError>,
}

impl Meter {
    fn new(bytes_max: u64) -> Self {
        Self { bytes: 0, bytes_max, error: None }
    }

    /// Runs `transfer` if `count` more bytes are within the limit.
    fn pass<T>(&mut self, count: usize, transfer: impl FnOnce() -> io::Result<T>) -> Option<T> {
        let result = match count as u64 {
            count if count > self.bytes_max - self.bytes => Err(StateError::TooLarge { bytes_max: self.bytes_max }),
            count => transfer().inspect(|_| self.bytes += count).map_err(StateError::Io),
        };
        result.map_err(|error| _ = self.error.get_or_insert(error)).ok()
    }
}

/// The output of a save.
pub(super) struct Sink<'a> {
    out: BufWriter<&'a mut dyn Write>,
    meter: Meter,
}

impl<'a> Sink<'a> {
    pub(super) fn new(out: &'a mut dyn Write, bytes_max: u64) -> Self {
        Self { out: BufWriter::new(out), meter: Meter::new(bytes_max) }
    }

    /// Writes the buffered bytes, or returns the first error.
    pub(super) fn finish(self) -> Result<(), StateError> {
        if let Some(error) = self.meter.error {
            // Dropping the buffer would write to an output that has failed.
            drop(self.out.into_parts());
            return Err(error);
        }
        self.out.into_inner().map(drop).map_err(|error| error.into_error().into())
    }
}

impl ser_flavors::Flavor for &mut Sink<'_> {
    type Output = ();

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.meter.pass(bytes.len(), || self.out.write_all(bytes)).ok_or(postcard::Error::SerializeBufferFull)
    }

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// The input of a recovery.
pub(super) struct Source<'a> {
    input: BufReader<&'a mut dyn Read>,
    meter: Meter,
    /// The last string or byte array.
    scratch: Vec<u8>,
}

impl<'a> Source<'a> {
    pub(super) fn new(input: &'a mut dyn Read, bytes_max: u64) -> Self {
        Self { input: BufReader::new(input), meter: Meter::new(bytes_max), scratch: Vec::new() }
    }

    pub(super) fn flavor<'de>(&'de mut self, lent: &'de Lent) -> Reading<'de, 'a> {
        Reading { source: self, last: lent }
    }

    /// Returns the number of bytes decoded, or the first error. An early end of the input is not returned, because
    /// postcard reports it.
    pub(super) fn finish(&mut self) -> Result<u64, StateError> {
        match self.meter.error.take() {
            Some(StateError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(self.meter.bytes),
            Some(error) => Err(error),
            None => Ok(self.meter.bytes),
        }
    }

    pub(super) fn is_at_end(&mut self) -> io::Result<bool> {
        loop {
            match self.input.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                rest => return rest.map(<[u8]>::is_empty),
            }
        }
    }
}

/// A list of the byte strings lent to types that ask for borrowed data. The strings must live until decoding ends.
#[derive(Default)]
pub(super) struct Lent {
    bytes: Box<[u8]>,
    next: OnceCell<Box<Lent>>,
}

impl Drop for Lent {
    /// Frees the list in a loop, because the default recursive drop could overflow the stack.
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(mut node) = next {
            next = node.next.take();
        }
    }
}

/// A [`Source`] as postcard reads it.
pub(super) struct Reading<'de, 'a> {
    source: &'de mut Source<'a>,
    last: &'de Lent,
}

impl<'de, 'a: 'de> de_flavors::Flavor<'de> for Reading<'de, 'a> {
    type Remainder = ();
    type Source = ();

    fn pop(&mut self) -> postcard::Result<u8> {
        let (Source { input, meter, .. }, mut byte) = (&mut *self.source, [0]);
        meter.pass(1, || input.read_exact(&mut byte)).ok_or(postcard::Error::DeserializeUnexpectedEnd)?;
        Ok(byte[0])
    }

    fn try_take_n(&mut self, count: usize) -> postcard::Result<&'de [u8]> {
        let bytes = self.try_take_n_temp(count)?.into();
        self.last = self.last.next.get_or_init(|| Box::new(Lent { bytes, next: OnceCell::new() }));
        Ok(&self.last.bytes)
    }

    fn try_take_n_temp<'b>(&'b mut self, count: usize) -> postcard::Result<&'b [u8]>
    where
        'de: 'b,
    {
        let Source { input, meter, scratch } = &mut *self.source;
        scratch.clear();
        let read = || match input.take(count as u64).read_to_end(scratch)? {
            read if read == count => Ok(()),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        };
        meter.pass(count, read).ok_or(postcard::Error::DeserializeUnexpectedEnd)?;
        Ok(scratch)
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
