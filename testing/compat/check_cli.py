"""check_cli.py OLD_DIR NEW_DIR BINARY...: checks that everything listed by an old binary's --help still exists.

Only what `removed_commands.txt` lists may be gone.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def parse_help(text: str) -> tuple[set[str], set[str]]:
    """Returns the subcommands of a clap help page, and its flags with whether they take a value and which ones."""
    commands: set[str] = set()
    options: set[str] = set()
    section = flag = ""
    for line in text.splitlines():
        if line[:1].strip():
            section = line
        elif section == "Commands:":
            commands.update(re.findall(r"^  ([\w-]+)", line))
        else:
            if match := re.match(r" {2,6}(-[\w-]+(?:, -[\w-]+)?)( <)?", line):
                for flag in match[1].split(", "):
                    options.add(f"{flag} VALUE" if match[2] else flag)
            for values in re.findall(r"\[possible values: (.*?)\]|^ +- ([\w-]+)(?::|$)", line):
                options.update(f"{flag} {value}" for value in "".join(values).split(", "))
    return commands - {"help"}, options


def interface(binary: Path, *command: str) -> Iterator[str]:
    """Yields every subcommand, flag and listed value, recursively."""
    text = subprocess.run([binary, *command, "--help"], check=True, stdout=subprocess.PIPE, text=True).stdout
    commands, options = parse_help(text)
    name = " ".join([binary.name, *command])
    if "--help" not in options:
        sys.exit(f"cannot parse the output of {name} --help")
    yield name
    yield from (f"{name} {option}" for option in options)
    for subcommand in commands:
        yield from interface(binary, *command, subcommand)


def read_removals(text: str) -> dict[str, str]:
    """Returns the words from the changelog for each listed command or flag."""
    entries = (line.split(":", maxsplit=1) for line in text.splitlines() if line.strip() and not line.startswith("#"))
    return dict(entries)


def removal_problems(old: set[str], new: set[str], listed: dict[str, str], changelog: str) -> Iterator[str]:
    def covers(name: str, entry: str) -> bool:
        return f"{entry} ".startswith(f"{name} ")

    for entry in sorted(old - new):
        if not any(covers(name, entry) for name in listed):
            yield f"{entry} is removed, and is not listed"
    for name, words in listed.items():
        if not any(covers(name, entry) for entry in old) or any(covers(name, entry) for entry in new):
            yield f"{name} is listed, but exists or was never released"
        if " ".join(words.split()) not in " ".join(changelog.split()):
            yield f"{name} is listed, but the changelog lacks its line:{words}"


def main() -> None:
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    old, new = ({entry for name in sys.argv[3:] for entry in interface(Path(path, name))} for path in sys.argv[1:3])
    listed = read_removals((ROOT / "testing/compat/removed_commands.txt").read_text())
    if found := list(removal_problems(old, new, listed, (ROOT / "CHANGELOG.md").read_text())):
        sys.exit("\n".join(found))
    print(f"{len(old & new)} of {len(old)} released commands, flags and values exist; the rest are removed on purpose")


if __name__ == "__main__":
    main()
