"""Shows that the checks of samples and command lines detect breaking changes and accept compatible ones."""

import unittest

from check_cli import parse_help, read_removals, removal_problems
from check_samples import compile_error, fenced, problems, program, read_list

PAGE = """
```sh
ls
```
```rust,no_run
# use std::fs;
fs::read("file")?;
# Ok::<(), std::io::Error>(())
```
"""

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


class Checks(unittest.TestCase):
    def test_a_sample_compiles_until_a_name_is_gone(self) -> None:
        [(number, lines)] = fenced(PAGE.splitlines(), {"rust"})
        self.assertEqual(number, 5)
        self.assertIsNone(compile_error(program(lines), []))
        self.assertIn("gone", compile_error(program(lines).replace("read", "gone"), []) or "")

    def test_a_sample_may_break_only_with_its_line_of_the_changelog(self) -> None:
        listed = read_list("# A comment\na.md:5 Call `new`  instead\n")
        broken = {"a.md:5": "error"}
        changelog = "- `old` is gone. Call\n  `new` instead."
        self.assertEqual(list(problems(broken, listed, changelog)), [])
        for found, expected in [
            (problems(broken, {}, changelog), "is not listed"),
            (problems({}, listed, changelog), "but compiles"),
            (problems(broken, listed, ""), "lacks its line"),
        ]:
            [problem] = found
            self.assertIn(expected, problem)

    def test_a_command_may_go_only_with_its_line_of_the_changelog(self) -> None:
        listed = read_removals("# A comment\ntool load: Run `tool init`\n")
        old = {"tool", "tool load", "tool load --from VALUE", "tool loads"}
        new = {"tool", "tool loads"}
        changelog = "- Run\n  `tool init` instead."
        self.assertEqual(list(removal_problems(old, new, listed, changelog)), [])
        for found, expected in [
            (removal_problems(old, {"tool"}, listed, changelog), "tool loads is removed"),
            (removal_problems(old, new | {"tool load"}, listed, changelog), "but exists"),
            (removal_problems(new, new, listed, changelog), "never released"),
            (removal_problems(old, new, listed, ""), "lacks its line"),
        ]:
            [problem] = found
            self.assertIn(expected, problem)

    def test_a_flag_that_is_only_mentioned_in_help_does_not_count(self) -> None:
        flags = {"-j", "--json", "--mode VALUE", "--mode a", "--mode b", "--only VALUE", "--only losses"}
        self.assertEqual(parse_help(HELP), ({"export"}, flags))
