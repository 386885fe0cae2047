"""check_samples.py RELEASE_DIR ARTIFACTS: compiles a release's documented samples against this checkout.

ARTIFACTS has the JSON messages of a cargo build of this checkout. Only the samples in `broken_samples.txt` may fail.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The directories of `longboat` and `longboat-ranges`.
PUBLIC_CRATES = ["nodehost", "ranges"]
EXAMPLES = ["change_stream", "export_import", "hello", "on_disk", "tls", "tokio_tasks"]
# The crates that the samples use.
DEPENDENCIES = {"bytes", "longboat", "longboat_ranges", "prost", "serde", "serde_json", "tempfile", "tokio"}


def fenced(lines: list[str], languages: set[str]) -> Iterator[tuple[int, list[str]]]:
    """Yields the line number and the lines of each code block in one of these languages."""
    start = None
    for number, line in enumerate(lines, 1):
        if not line.lstrip().startswith("```"):
            continue
        if start is None:
            start = number
            continue
        if lines[start - 1].strip(" `").split(",")[0] in languages:
            yield start, lines[start : number - 1]
        start = None


def program(lines: list[str]) -> str:
    """Completes a sample as rustdoc does: reveals the hidden lines, and adds a `main` if there is none."""
    code = "\n".join(re.sub(r"^\s*#( |$)", "", line) for line in lines)
    if re.search(r"\bfn main\(", code):
        return code
    result = " -> Result<(), impl std::fmt::Debug>" if code.rstrip().endswith("(())") else ""
    return f"fn main(){result} {{\n{code}\n}}"


def samples(release: Path) -> Iterator[tuple[str, str]]:
    """Yields the name and the program of each sample."""
    for page in re.findall(r'include_str!\("(.*?)"\)', (release / "docs/lib.rs").read_text()):
        name = os.path.normpath(f"docs/{page}")
        for number, lines in fenced((release / name).read_text().splitlines(), {"rust"}):
            yield f"{name}:{number}", program(lines)
    for path in sorted(path for crate in PUBLIC_CRATES for path in (release / crate / "src").rglob("*.rs")):
        comments = ["".join(re.findall(r"^\s*//[/!] ?(.*)", line)) for line in path.read_text().splitlines()]
        for number, lines in fenced(comments, {"", "rust", "no_run"}):
            yield f"{path.relative_to(release)}:{number}", program(lines)
    for name in (f"examples/src/bin/{example}.rs" for example in EXAMPLES):
        yield name, (release / name).read_text()


def library_flags(artifacts: Path) -> list[str]:
    """Returns the flags with which rustc finds the dependencies. Those of build scripts are not optimized."""
    flags = set()
    for message in map(json.loads, artifacts.read_text().splitlines()):
        if message["reason"] != "compiler-artifact":
            continue
        name, files = message["target"]["name"], [Path(file) for file in message["filenames"]]
        # Each crate has a directory of its own.
        flags |= {f"-Ldependency={file.parent}" for file in files}
        if name in DEPENDENCIES and message["profile"]["opt_level"] != "0":
            # rustc needs the hashed name. For a workspace crate, only the metadata file is listed under that name.
            flags |= {f"--extern={name}={file}" for file in files if file.suffix == ".rmeta"}
    return sorted(flags)


def compile_error(code: str, flags: list[str]) -> str | None:
    with tempfile.TemporaryDirectory() as out:
        command = ["rustc", "-", "--edition=2024", "--emit=metadata", "--cap-lints=allow", f"--out-dir={out}", *flags]
        result = subprocess.run(command, input=code, capture_output=True, text=True, check=False)
    return result.stderr if result.returncode else None


def read_list(text: str) -> dict[str, str]:
    """Returns the words from the changelog for each listed sample."""
    entries = (line.split(maxsplit=1) for line in text.splitlines() if line.strip() and not line.startswith("#"))
    return {name: words for name, words in entries}


def problems(errors: dict[str, str], listed: dict[str, str], changelog: str) -> Iterator[str]:
    for name, error in errors.items():
        if name not in listed:
            yield f"{name} no longer compiles, and is not listed:\n{error}"
    for name, words in listed.items():
        if name not in errors:
            yield f"{name} is listed, but compiles or is no sample"
        if " ".join(words.split()) not in " ".join(changelog.split()):
            yield f"{name} is listed, but the changelog lacks its line: {words}"


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    programs = dict(samples(Path(sys.argv[1])))
    flags = library_flags(Path(sys.argv[2]))
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        outcomes = pool.map(lambda code: compile_error(code, flags), programs.values())
    errors = {name: error for name, error in zip(programs, outcomes, strict=True) if error is not None}
    listed = read_list((ROOT / "testing/compat/broken_samples.txt").read_text())
    if found := list(problems(errors, listed, (ROOT / "CHANGELOG.md").read_text())):
        sys.exit("\n".join(found))
    for name, words in listed.items():
        print(f"{name} breaks on purpose: {words}")
    print(f"{len(programs) - len(errors)} of {len(programs)} released samples compile")


if __name__ == "__main__":
    main()
