//! Turns a client's bytes into commands. To [`resp::parse`] it adds quotes, and it skips a command that exceeds a
//! limit.

use bytes::{Buf, Bytes, BytesMut};
use longboat_examples::resp::{self, LINE_BYTES_MAX, ProtocolError};
use std::collections::VecDeque;

/// A command's name and arguments, or the limit that it exceeds.
pub(crate) type Request = Result<Vec<Bytes>, String>;

/// The requests of one connection that are parsed ahead, and so may run at a time.
const REQUESTS_MAX: usize = 64;
/// Nothing is parsed ahead of a command with more words, whose list can take five times the memory of its text.
const WORDS_AHEAD_MAX: usize = 8;
/// Any length can be skipped, because that needs no memory.
const SKIPPED_MAX: usize = isize::MAX as usize;

#[derive(Default)]
pub(crate) struct Parser {
    /// Why the current command is refused, and what is left of it.
    skipping: Option<(String, Rest)>,
}

enum Rest {
    Line,
    Array,
    Arguments { count: usize },
    Bulk { bytes: usize, later_arguments: usize },
}

impl Parser {
    /// Moves requests from `input` to `queue`, until the queue is full or it needs more bytes.
    pub(crate) fn fill(&mut self, queue: &mut VecDeque<Request>, input: &mut BytesMut) -> Result<(), ProtocolError> {
        let is_long = |request: &Request| request.as_ref().is_ok_and(|words| words.len() > WORDS_AHEAD_MAX);
        while queue.len() < REQUESTS_MAX && !queue.back().is_some_and(is_long) {
            let Some(request) = self.next(input)? else { break };
            queue.push_back(request);
        }
        Ok(())
    }

    fn next(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        loop {
            if let Some((_, rest)) = &mut self.skipping {
                let has_ended = rest.skip(input)?;
                return Ok(self.skipping.take_if(|_| has_ended).map(|(problem, _)| Err(problem)));
            }
            let is_array = input.starts_with(b"*");
            match if is_array { resp::find_args(input) } else { resp::find_words(input) } {
                Ok(None) => return Ok(None),
                Ok(Some((ranges, end))) => {
                    let bytes = input.split_to(end).freeze();
                    if !ranges.is_empty() {
                        let arguments = ranges.into_iter().map(|range| bytes.slice(range));
                        return Ok(Some(Ok(if is_array { arguments.collect() } else { words(&bytes)? })));
                    }
                }
                // If the array is malformed, skipping it fails too.
                Err(ProtocolError(problem)) if is_array => self.skipping = Some((problem, Rest::Array)),
                Err(ProtocolError(problem)) if input.get(..LINE_BYTES_MAX).is_some_and(|it| !it.contains(&b'\n')) => {
                    self.skipping = Some((problem, Rest::Line));
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl Rest {
    /// Discards the command's bytes in `input`, and returns whether the command has ended.
    fn skip(&mut self, input: &mut BytesMut) -> Result<bool, ProtocolError> {
        loop {
            let step = match (&*self, &input[..]) {
                (Self::Arguments { count: 0 }, _) => return Ok(true),
                (_, []) | (Self::Bulk { bytes: 0, .. }, b"\r") => None,
                (Self::Line, line) => Some(match line.iter().position(|&byte| byte == b'\n') {
                    Some(end) => (Self::Arguments { count: 0 }, end + 1),
                    None => (Self::Line, line.len()),
                }),
                (Self::Array, _) => resp::length_line(input, 0, "multibulk", SKIPPED_MAX)?
                    .map(|(count, end)| (Self::Arguments { count }, end)),
                (Self::Arguments { count }, [b'$', ..]) => resp::length_line(input, 0, "bulk", SKIPPED_MAX)?
                    .map(|(bytes, end)| (Self::Bulk { bytes, later_arguments: count - 1 }, end)),
                (&Self::Bulk { bytes: bytes @ 1.., later_arguments }, data) => {
                    let taken = bytes.min(data.len());
                    Some((Self::Bulk { bytes: bytes - taken, later_arguments }, taken))
                }
                (&Self::Bulk { later_arguments: count, .. }, [b'\r', b'\n', ..]) => {
                    Some((Self::Arguments { count }, 2))
                }
                _ => return Err(ProtocolError("expected a bulk string, with '$' before it and CRLF after it".into())),
            };
            let Some((rest, taken)) = step else { return Ok(false) };
            *self = rest;
            input.advance(taken);
        }
    }
}

/// Splits an inline command as Redis does. Double quotes take the escapes of C, and single quotes only `\'`.
fn words(line: &[u8]) -> Result<Vec<Bytes>, ProtocolError> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        let mut word = Vec::new();
        let mut quote = None;
        loop {
            let (byte, taken) = match (quote, rest) {
                (None, [] | [b' ' | b'\t', ..]) => break,
                (None, &[mark @ (b'"' | b'\''), ..]) => {
                    quote = Some(mark);
                    (None, 1)
                }
                (Some(mark), &[byte] | &[byte, b' ' | b'\t', ..]) if byte == mark => {
                    quote = None;
                    (None, 1)
                }
                (Some(b'"'), [b'\\', escape @ ..]) if !escape.is_empty() => unescape(escape),
                (Some(b'\''), [b'\\', b'\'', ..]) => (Some(b'\''), 2),
                (_, &[byte, ..]) if quote != Some(byte) => (Some(byte), 1),
                _ => return Err(ProtocolError("unbalanced quotes in request".into())),
            };
            word.extend(byte);
            rest = &rest[taken..];
        }
        words.push(word.into());
        rest = rest.trim_ascii_start();
    }
    Ok(words)
}

/// Returns the byte that the text after a backslash stands for, and the length of the escape with its backslash.
fn unescape(text: &[u8]) -> (Option<u8>, usize) {
    let digit = |at| text.get(at).and_then(|&byte: &u8| char::from(byte).to_digit(16));
    let byte = match (text[0], digit(1), digit(2)) {
        (b'x', Some(high), Some(low)) => return (Some((high * 16 + low) as u8), 4),
        (b'n', ..) => b'\n',
        (b'r', ..) => b'\r',
        (b't', ..) => b'\t',
        (b'b', ..) => 0x08,
        (b'a', ..) => 0x07,
        (other, ..) => other,
    };
    (Some(byte), 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use resp::{ARGS_MAX, BULK_BYTES_MAX, COMMAND_BYTES_MAX};

    /// Parses `text` as it arrives in pieces, and checks that the buffer stays within the limit of a command.
    fn parse(text: &str, piece_bytes: usize) -> Result<Vec<Request>, ProtocolError> {
        let mut parser = Parser::default();
        let mut input = BytesMut::new();
        let mut requests = Vec::new();
        for piece in text.as_bytes().chunks(piece_bytes) {
            input.extend_from_slice(piece);
            while let Some(request) = parser.next(&mut input)? {
                requests.push(request);
            }
            assert!(input.len() <= COMMAND_BYTES_MAX, "{} bytes are buffered", input.len());
        }
        Ok(requests)
    }

    fn command(words: &[&'static str]) -> Request {
        Ok(words.iter().copied().map(Bytes::from).collect())
    }

    fn array(count: usize, argument: &str) -> String {
        format!("*{count}\r\n{}", format!("${}\r\n{argument}\r\n", argument.len()).repeat(count))
    }

    #[test]
    fn an_oversized_command_is_skipped_however_it_is_cut() {
        let cases = [
            (array(ARGS_MAX + 1, "PING\r\n"), 1, "2048 arguments"),
            (array(1, &"PING\r\n".repeat(BULK_BYTES_MAX / 4)), 1, "1048576 bytes"),
            (array(12, &"x".repeat(BULK_BYTES_MAX)), 4_099, "8388608 bytes"),
            (format!("ECHO {}\r\n", "x".repeat(2 * LINE_BYTES_MAX)), 4_099, "16384 bytes"),
        ];
        for (oversized, piece_bytes, limit) in cases {
            for piece_bytes in [piece_bytes, usize::MAX] {
                let requests = parse(&format!("GET a\r\n{oversized}GET b\r\n"), piece_bytes);
                let Ok([before, Err(problem), after]) = requests.as_deref() else { panic!("{limit}: {requests:?}") };
                assert_eq!([before, after], [&command(&["GET", "a"]), &command(&["GET", "b"])]);
                assert!(problem.ends_with(limit), "{problem}");
            }
        }
    }

    #[test]
    fn malformed_input_is_not_skipped() {
        let arrays = ["*x\r\n", "*1\r\n:1\r\n", "*1\r\n$-1\r\n", "*1\r\n$1\r\nabc", "*9999\r\nPING\r\n"];
        let lines = ["POST / HTTP/1.1\r\n", "\0", "GET \"a\n", "GET \"a\"b\n", "GET 'a\\'\n", "GET \"a\\\n"];
        for text in arrays.into_iter().chain(lines) {
            assert!(parse(text, 1).is_err() && parse(text, usize::MAX).is_err(), "{text:?}");
        }
    }

    #[test]
    fn inline_commands_take_quotes() {
        let line = r#" SET "a  b" '' "\x41\xZ\n\"\\" 'it\'s "\n"' un"quoted end" a\n"#;
        let words = ["SET", "a  b", "", "AxZ\n\"\\", r#"it's "\n""#, "unquoted end", r"a\n"];
        assert_eq!(parse(&format!("\r\n*0\r\n{line}\r\n"), 1), Ok(vec![command(&words)]));
    }
}
