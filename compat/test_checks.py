"""Shows that the API and command-line checks detect breaking changes and accept compatible ones."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from check_api import Api, compare
from check_cli import parse_help

RUSTDOC = Path(__file__).resolve().parent.parent / "scripts/rustdoc-json.sh"

# An inner crate, a `longboat` that only re-exports from it, and `longboat_ranges`.
SOURCE = """
mod private {
    pub struct Term(pub u64);
    pub struct Index(pub u64);
    pub struct Gone;
    pub struct Unexported;
    #[derive(Clone)] pub struct Handle { state: u8 }
    impl Handle {
        pub fn stop(&self) {}
        pub fn wait(&self, millis: u32) {}
        pub fn position(&self) -> Option<Index> { None }
        pub fn detail(&self) -> Unexported { Unexported }
    }
    pub struct Limits { pub bytes: usize }
    pub struct Options { pub sync: bool }
    pub enum Kind { Voter, Witness { host: u64 } }
    #[non_exhaustive] pub struct Info { pub term: Term }
    #[non_exhaustive] pub enum Error { Busy, Closed }
    pub trait Machine { fn apply(&self); }
    pub trait Codec {}
    impl Codec for u64 {}
}
pub use private::*;
---
pub use longboat_inner::{Gone, Codec, Error, Handle, Index, Info, Kind, Limits, Machine, Options, Term};
---
pub fn scan() {}
"""

BREAKING = [
    ("{Gone, ", "{", "Gone: removed"),
    ("pub fn stop", "fn stop", "Handle::stop: removed"),
    ("millis: u32", "millis: u64", "Handle::wait: changed"),
    ("Option<Index>", "Option<Term>", "Handle::position: changed"),
    ("state: u8", "state: std::marker::PhantomData<std::sync::MutexGuard<'static, u8>>", "Handle (impl Send): removed"),
    ("#[derive(Clone)]", "", "Handle (impl Clone): removed"),
    ("pub bytes: usize", "pub bytes: usize, pub entries: usize", "Limits (exhaustive fields): changed"),
    ("pub sync: bool", "pub sync: bool, secret: bool", "Options (exhaustive fields): removed"),
    ("pub struct Term", "#[non_exhaustive] pub struct Term", "Term (exhaustive fields): removed"),
    ("Voter,", "Voter, Learner,", "Kind (exhaustive variants): changed"),
    ("host: u64", "host: u64, store: u64", "Kind::Witness (exhaustive fields): changed"),
    ("pub term: Term", "pub term: u64", "Info::term: changed"),
    ("Busy, Closed", "Busy", "Error::Closed: removed"),
    ("fn apply(&self);", "fn apply(&self); fn save(&self);", "Machine (required items): changed"),
    ("impl Codec for u64 {}", "", "Codec (impl of a Longboat trait): removed"),
]

COMPATIBLE = [
    ("private", "moved"),
    ("Index", "LogIndex"),
    ("Handle, LogIndex,", "Handle, LogIndex, LogIndex as Index,"),
    ("Unexported", "Renamed"),
    ("millis", "timeout_ms"),
    ("pub fn stop", "pub fn start(&self) {} pub const fn stop"),
    ("state: u8", "state: u16, more: u8"),
    ("pub term: Term", "pub term: Term, pub leader: u64"),
    ("Busy, Closed", "Busy, Closed, Full"),
    ("fn apply(&self);", "fn apply(&self); fn save(&self) {}"),
]

HELP = """Mentions --nothing.

Commands:
  export  Exports a snapshot
  help    Prints this message

Options:
  -j, --json
          Unlike
          --other, prints JSON
      --mode <MODE>  The mode [possible values: a, b]
      --only <ONLY>
          Possible values:
          - losses: Lost directories
"""


def document(edits: list[tuple[str, str]]) -> Api:
    source = SOURCE
    for before, after in edits:
        assert before in source, before
        source = source.replace(before, after)
    inner, outer, ranges = source.split("---")
    with tempfile.TemporaryDirectory() as directory:
        for command, name, text in [
            (["rustc", "--emit=metadata", "--cap-lints=allow"], "longboat_inner", inner),
            ([str(RUSTDOC)], "longboat_inner", inner),
            ([str(RUSTDOC), "--extern=longboat_inner=liblongboat_inner.rmeta"], "longboat", outer),
            ([str(RUSTDOC)], "longboat_ranges", ranges),
        ]:
            options = ["-", "--edition=2024", "--crate-type=lib", f"--crate-name={name}"]
            subprocess.run([*command, *options], input=text, text=True, cwd=directory, check=True)
        return Api(Path(directory, "doc"))


class Checks(unittest.TestCase):
    def test_each_breaking_change_of_a_reexported_type_is_reported(self) -> None:
        _, problems = compare(document([]), document([(before, after) for before, after, _ in BREAKING]))
        expected = [problem for _, _, problem in BREAKING] + ["Error::Closed (exhaustive fields): removed"]
        self.assertCountEqual(problems, [f"longboat::{problem}" for problem in expected])

    def test_the_range_store_is_compared_too(self) -> None:
        _, problems = compare(document([]), document([("pub fn scan", "fn scan")]))
        self.assertEqual(problems, ["longboat_ranges::scan: removed"])

    def test_moves_renames_and_additions_are_accepted(self) -> None:
        self.assertEqual(compare(document([]), document(COMPATIBLE))[1], [])

    def test_a_flag_that_is_only_mentioned_in_help_does_not_count(self) -> None:
        flags = {"-j", "--json", "--mode VALUE", "--mode a", "--mode b", "--only VALUE", "--only losses"}
        self.assertEqual(parse_help(HELP), ({"export"}, flags))
