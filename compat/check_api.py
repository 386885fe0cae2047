"""check_api.py OLD_DIR NEW_DIR: compares the public API in two directories of rustdoc JSON.

That is the API of `longboat`, and of `longboat-ranges` in the releases that have it.

cargo-semver-checks does not follow re-exports into other crates, and most of this API is re-exported.

Old and new items are paired by their public paths, so a type may move, or be renamed with the old name
re-exported by `pub use`. Each item is reduced to facts (a method's signature, a trait impl, the list of variants), and
every old fact must still hold. A type that is not exported but appears in a signature is paired by that position, and
its members are not compared. Signatures must be equal: a relaxed bound or renamed type parameter is reported too.
"""

import json
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any
ROOT = "longboat"
PUBLIC_CRATES = [ROOT, "longboat_ranges"]
UNSTABLE_AUTO_TRAITS = {"Freeze", "UnsafeUnpin"}


@dataclass(frozen=True)
class Fact:
    """Something that users can rely on. `shape` has a placeholder for each of the workspace's `types`."""

    label: str
    shape: str = ""
    types: tuple[str, ...] = ()


class Crate:
    """The rustdoc JSON of one crate. IDs are local to it; definition paths identify items across crates."""

    def __init__(self, file: Path) -> None:
        data = json.loads(file.read_text())
        self.items: dict[int, Json] = {int(key): item for key, item in data["index"].items() if item["crate_id"] == 0}
        self.paths: dict[int, str] = {int(key): "::".join(entry["path"]) for key, entry in data["paths"].items()}

    def fact(self, label: str, value: Json) -> Fact:
        types: list[str] = []

        def normalize(node: Json) -> Json:
            if isinstance(node, list):
                return [normalize(child) for child in node]
            if not isinstance(node, dict):
                return node
            if "id" in node and "path" in node:
                path = self.paths.get(node["id"], ROOT + "::hidden")
                if path.startswith(ROOT):
                    types.append(path)
                    path = "_"
                return [path, normalize(node["args"])]
            if "is_c_variadic" in node:
                node = {**node, "inputs": [[name == "self", kind] for name, kind in node["inputs"]]}
            result = {key: normalize(child) for key, child in node.items()}
            # In the impls of auto traits, the order of bounds follows that of private fields.
            for key in result.keys() & {"bounds", "where_predicates"}:
                result[key].sort(key=json.dumps)
            return result

        return Fact(label, json.dumps(normalize(value)), tuple(types))

    def facts(self, item: Json, label: str, context: Json = None) -> Iterator[Fact]:
        """The facts of an item and its members. `context` is the header of the impl that holds it."""
        ((kind, body),) = item["inner"].items()
        exhaustive = "non_exhaustive" not in item["attrs"]
        members: list[int | None] = []
        match kind:
            case "function":
                header = {**body["header"], "is_const": None}
                shape = [body["sig"], body["generics"], header]
                if body["header"]["is_const"]:
                    yield Fact(f"{label} (const)")
            case "struct" | "variant":
                form, members, has_private = fields_of(body["kind"])
                shape = [body.get("generics"), (body.get("discriminant") or {}).get("value")]
                if exhaustive and not has_private:
                    yield Fact(f"{label} (exhaustive fields)", repr([form, sorted(self.names(members))]))
            case "enum":
                shape, members = body["generics"], body["variants"]
                if exhaustive and not body["has_stripped_variants"]:
                    yield Fact(f"{label} (exhaustive variants)", repr(self.names(members)))
            case "trait":
                shape, members = [body["generics"], body["bounds"], body["is_unsafe"]], body["items"]
                required = [key for key in body["items"] if is_required(self.items[key])]
                yield Fact(f"{label} (required items)", repr(sorted(self.names(required))))
                if body["is_dyn_compatible"]:
                    yield Fact(f"{label} (dyn compatible)")
            case "constant" | "assoc_const" | "static":
                shape = body["type"]
            case "struct_field" | "assoc_type" | "type_alias":
                shape = body
            case _:
                sys.exit(f"cannot compare {item['name']}: add support for {kind} items to check_api.py")
        yield self.fact(label, [kind, shape, context])
        for member in (self.items[key] for key in members if key is not None):
            yield from self.facts(member, f"{label}::{member['name']}")

    def impl_facts(self, impl: Json) -> Iterator[Fact]:
        header = [impl["generics"], impl["trait"], impl["for"]]
        members = [self.items[key] for key in impl["items"]]
        if impl["trait"] is None:
            for member in members:
                yield from self.facts(member, f"::{member['name']}", header)
            return
        path = self.paths.get(impl["trait"]["id"], ROOT)
        name = "of a Longboat trait" if path.startswith(ROOT) else path.rpartition("::")[2]
        if name not in UNSTABLE_AUTO_TRAITS:
            associated = sorted([m["name"], m["inner"]] for m in members if "assoc_type" in m["inner"])
            yield self.fact(f" (impl {name})", [header, associated])

    def names(self, keys: list[int | None]) -> list[str]:
        return [self.items[key]["name"] for key in keys if key is not None]


def fields_of(kind: Json) -> tuple[str, list[int | None], bool]:
    """Returns the form of a struct or variant, its fields, and whether any are private."""
    if isinstance(kind, str):
        return kind, [], False
    ((form, body),) = kind.items()
    return (form, body, None in body) if form == "tuple" else (form, body["fields"], body["has_stripped_fields"])


def is_required(member: Json) -> bool:
    ((kind, body),) = member["inner"].items()
    return not body[{"function": "has_body", "assoc_type": "type", "assoc_const": "value"}[kind]]


class Api:
    """The crates of one version of the workspace."""

    def __init__(self, directory: Path) -> None:
        self.definitions: dict[str, tuple[Crate, Json]] = {}
        self.impls: dict[str, list[tuple[Crate, Json]]] = defaultdict(list)
        for crate in map(Crate, sorted(directory.glob(f"{ROOT}*.json"))):
            for key, item in crate.items.items():
                if impl := item["inner"].get("impl"):
                    if not impl["is_negative"] and impl["blanket_impl"] is None:
                        # It belongs to the first workspace type that it names: `impl Codec for u64` to `Codec`.
                        for owner in crate.fact("", [impl["for"], impl["trait"]]).types[:1]:
                            self.impls[owner].append((crate, impl))
                elif key in crate.paths:
                    self.definitions[crate.paths[key]] = crate, item
        if ROOT not in self.definitions:
            sys.exit(f"{directory} has no {ROOT}.json")
        crates = [name for name in PUBLIC_CRATES if name in self.definitions]
        self.exports = dict(export for name in crates for export in self.walk(name, name))

    def walk(self, public: str, definition: str) -> Iterator[tuple[str, str]]:
        """Yields the public path and definition path of an item, or of everything in a module."""
        if definition not in self.definitions or "module" not in self.definitions[definition][1]["inner"]:
            yield public, definition
            return
        yield from self.walk_module(public, *self.definitions[definition])

    def walk_module(self, public: str, crate: Crate, module: Json) -> Iterator[tuple[str, str]]:
        for item in (crate.items[key] for key in module["inner"]["module"]["items"]):
            target = item["inner"].get("use", item)
            path = public if target.get("is_glob") else f"{public}::{target['name']}"
            if target["id"] in crate.paths:
                yield from self.walk(path, crate.paths[target["id"]])
            else:
                # A private module, which a glob re-exports, has no path.
                yield from self.walk_module(path, crate, crate.items[target["id"]])

    def facts(self, definition: str) -> Iterator[Fact]:
        if not definition.startswith(ROOT):
            yield Fact("", definition)
            return
        if definition not in self.definitions:
            sys.exit(f"{definition} is exported, but is hidden or missing in the JSON of its crate")
        crate, item = self.definitions[definition]
        yield from crate.facts(item, "")
        for crate, impl in self.impls[definition]:
            yield from crate.impl_facts(impl)


def compare(old: Api, new: Api) -> tuple[int, list[str]]:
    """Returns the number of facts checked and the breaking changes."""
    exported = set(old.exports.values())
    pairs = {old.exports[path]: new.exports[path] for path in old.exports if path in new.exports}

    def matches(before: Fact, after: Fact) -> bool:
        types = zip(before.types, after.types, strict=True)
        return before.shape == after.shape and all(pairs.setdefault(a, b) == b for a, b in types)

    count, problems = 0, []
    for path, definition in sorted(old.exports.items()):
        if path not in new.exports:
            problems.append(f"{path}: removed")
            continue
        current = list(new.facts(new.exports[path]))
        for fact in old.facts(definition):
            if fact.label.startswith(" (impl") and not exported.issuperset(fact.types):
                continue  # Users cannot name the trait or its arguments.
            count += 1
            candidates = [other for other in current if other.label == fact.label]
            if not any(matches(fact, other) for other in candidates):
                problems.append(f"{path}{fact.label}: {'changed' if candidates else 'removed'}")
    return count, problems


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    old, new = (Api(Path(directory)) for directory in sys.argv[1:])
    count, problems = compare(old, new)
    if problems:
        sys.exit("\n".join([*problems, "the released API is broken: restore these items, and add new ones instead"]))
    print(f"all {len(old.exports)} released items are compatible ({count} signatures, fields, variants and impls)")


if __name__ == "__main__":
    main()
