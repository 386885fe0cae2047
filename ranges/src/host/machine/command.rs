//! Runs the application's commands of one log entry, and collects their writes.

use super::request::Request;
use crate::host::store::Staged;
use crate::model::codec::{Blob, encode, encode_output};
use crate::model::error::{Error, ErrorKind};
use crate::model::machine::RangeMachine;
use crate::model::message::{ItemResult, Reply};
use crate::model::rows::Effects;
use crate::model::store::Batch;
use std::io;

/// The largest encoded output. Sessions keep outputs in memory.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// A batch ends when its writes or its outputs reach these sizes. A refusal counts as an output of a fixed size,
/// because builds may word its text differently. All replicas must end a batch at the same command, so these constants
/// must never change.
const BATCH_WRITTEN_BYTES: u64 = 1 << 20;
const BATCH_OUTPUT_BYTES: usize = 64 << 10;
const REFUSAL_BYTES: usize = 256;

pub(super) fn write<M: RangeMachine>(request: Request<'_>, command: M::Command) -> io::Result<(Reply, Effects)> {
    let descriptor = &request.range.descriptor;
    let span = M::command_span(&command);
    if !descriptor.owns(&span) {
        return Ok((Reply::NotOwner(Some(Box::new(descriptor.clone()))), Effects::default()));
    }
    request.replica.meter.count_write(span.start());
    let mut rows = request.rows(span);
    let output = M::apply(&mut rows, command);
    let outcome = rows.finish(output)?.and_then(|(output, effects)| match encode_output(&output)? {
        output if output.len() > OUTPUT_BYTES_MAX => {
            let detail = format!("the output has {} bytes, and the limit is {OUTPUT_BYTES_MAX}", output.len());
            Err(Error::new(ErrorKind::TooLarge, detail))
        }
        output if effects.batch.is_empty() => Ok((Reply::Unchanged(Blob(output)), effects)),
        output => Ok((Reply::Changed(Blob(output)), effects)),
    });
    Ok(outcome.unwrap_or_else(|error| (Reply::refused(error), Effects::default())))
}

/// Runs the commands in order. Stops at a command whose span the range does not own, or once the outputs or writes are
/// large.
pub(super) fn write_many<M: RangeMachine>(
    request: Request<'_>,
    commands: Vec<M::Command>,
) -> io::Result<(Reply, Effects)> {
    let (mut staged, mut results) = (Staged::new(request.store), Vec::<ItemResult>::with_capacity(commands.len()));
    let (mut bytes, mut output_bytes, mut last) = (0, 0, Batch::default());
    for command in commands {
        let (reply, effects) = write::<M>(Request { store: &staged, ..request }, command)?;
        let result = match reply {
            Reply::Changed(output) | Reply::Unchanged(output) => Ok(output),
            Reply::Refused(kind, detail) => Err((kind, detail)),
            refusal if results.is_empty() => return Ok((refusal, effects)),
            _ => break,
        };
        output_bytes += result.as_ref().map_or(REFUSAL_BYTES, |Blob(output)| output.len());
        results.push(result);
        bytes += effects.bytes;
        if effects.deletes_many || bytes >= BATCH_WRITTEN_BYTES || output_bytes >= BATCH_OUTPUT_BYTES {
            last = effects.batch;
            break;
        }
        staged.add(&effects.batch);
    }
    let (batch, results) = (staged.finish(&last), Blob(encode(&results)));
    let reply = if batch.is_empty() { Reply::Unchanged(results) } else { Reply::Changed(results) };
    Ok((reply, Effects { batch, bytes, ..Effects::default() }))
}
