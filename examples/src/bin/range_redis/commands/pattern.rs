//! The glob patterns of `KEYS` and `SCAN`, as in Redis: `*`, `?`, `[a-z]`, `[^abc]`, and `\` to escape a byte.

use crate::Result;
use longboat_ranges::Span;

/// A match can take this many steps for each byte of the key.
const GLOB_BYTES_MAX: usize = 256;

pub(super) struct Pattern<'a> {
    /// The bytes before the first special character. Only the keys with this prefix need to be read.
    prefix: &'a [u8],
    glob: &'a [u8],
}

impl<'a> Pattern<'a> {
    pub(super) fn new(text: &'a [u8]) -> Result<Self> {
        let (prefix, glob) = text.split_at(text.iter().take_while(|byte| !b"*?[\\".contains(byte)).count());
        if glob.len() > GLOB_BYTES_MAX {
            return Err(format!("the pattern has more than {GLOB_BYTES_MAX} bytes after its plain prefix").into());
        }
        Ok(Self { prefix, glob })
    }

    /// A span with all keys that match.
    pub(super) fn span(&self) -> Span {
        Span::prefix(self.prefix)
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        let Some(mut key) = key.strip_prefix(self.prefix) else { return false };
        let mut glob = self.glob;
        // Only the last star ever needs to take more bytes.
        let mut after_star = None;
        while let [byte, later @ ..] = key {
            if let [b'*', rest @ ..] = glob {
                after_star = Some((rest, key));
                glob = rest;
            } else if let Some(rest) = match_byte(glob, *byte) {
                (glob, key) = (rest, later);
            } else if let Some((rest, [_, later @ ..])) = after_star {
                after_star = Some((rest, later));
                (glob, key) = (rest, later);
            } else {
                return false;
            }
        }
        glob.iter().all(|&byte| byte == b'*')
    }
}

/// Returns the rest of `glob`, if its first element matches `byte`.
fn match_byte(glob: &[u8], byte: u8) -> Option<&[u8]> {
    let (mut class, is_negated) = match glob {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (class, true),
        [b'[', class @ ..] => (class, false),
        [b'\\', plain, rest @ ..] | [plain, rest @ ..] => return (*plain == byte).then_some(rest),
    };
    let mut is_listed = false;
    loop {
        let (from, to, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (is_listed != is_negated).then_some(rest),
            [b'\\', plain, rest @ ..] => (plain, plain, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [plain, rest @ ..] => (plain, plain, rest),
        };
        is_listed |= (from.min(to)..=from.max(to)).contains(&&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let cases: [(&str, &[&str], &[&str]); 10] = [
            ("*", &["", "a"], &[]),
            ("boat", &["boat"], &["boa", "boats"]),
            ("b?at*", &["boat", "beats"], &["bat", "goat"]),
            ("*:*:name", &["a:b:name", "::name:name"], &["a:name", "a:b:names"]),
            ("*aab", &["aaab", "aabaab"], &["aaba"]),
            ("[ac-e][9-7]", &["a7", "d9"], &["b7", "a6", "a"]),
            (r"[^a\]]", &["b", "^"], &["a", "]", ""]),
            (r"a\*\", &[r"a*\"], &[r"ab\", "a*"]),
            ("[ab", &["a"], &["[ab"]),
            ("[]", &[], &["", "]"]),
        ];
        for (text, matching, others) in cases {
            let pattern = Pattern::new(text.as_bytes()).expect("it is short");
            for key in matching {
                assert!(pattern.matches(key.as_bytes()) && pattern.span().contains(key.as_bytes()), "{text} {key}");
            }
            for key in others {
                assert!(!pattern.matches(key.as_bytes()), "{text} {key}");
            }
        }
    }

    #[test]
    fn only_the_plain_prefix_may_be_long() {
        assert!(Pattern::new(&[b'a'; GLOB_BYTES_MAX + 1]).is_ok());
        assert!(Pattern::new(&[b'?'; GLOB_BYTES_MAX + 1]).is_err());
    }
}
