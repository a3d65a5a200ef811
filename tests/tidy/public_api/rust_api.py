"""Turns rustdoc's JSON into a listing of facts on which a caller's code can depend.

A listing maps each public path to its facts, such as a signature, a trait or `exhaustive {a, b}`.
A compatible change only adds facts, with one exception: `required`, of a trait's item.

An item with several public paths is described under one of them, and the others say `= PATH`.
Released paths are preferred, so an item that moves behind a re-export keeps its facts. Parameter
names, the values of constants, private fields and whatever needs the feature `testing` or
`fuzzing` are not facts. Neither is whether the future of an `async fn` is `Send`, which rustdoc
does not report.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import filterfalse
from typing import Any

Json = Any
Listing = dict[str, set[str]]
# The kind of an item, and the path of its definition. It is the same in every crate's JSON.
Key = tuple[str, ...]

FORMAT_VERSION = 61
# Stands for a private type or trait. A fact that mentions one is of no use to callers.
PRIVATE = "<private>"
TEST_FEATURE = re.compile(r'Cfg(Trace)?\(.*"(testing|fuzzing)"')
TEST_FILE = re.compile(r"/src/testing(/|\.rs$)")
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
PRELUDE = re.compile(r"^(boxed|clone|cmp|convert|default|marker|option|panic|result|string|vec)::")


def variant_of(value: Json) -> tuple[str, Json]:
    """Splits the JSON of a Rust enum into the variant's name and its content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def is_for_tests(item: Json) -> bool:
    file = (item["span"] or {}).get("filename", "")
    return bool(TEST_FEATURE.search(" ".join(map(str, item["attrs"]))) or TEST_FILE.search(file))


def is_private(item: Json) -> bool:
    """Variants, their fields and the items of traits have the visibility `default`."""
    return item["visibility"] not in ("public", "default")


def enclose(opening: str, parts: Iterable[str], closing: str) -> str:
    text = ", ".join(parts)
    return text and f"{opening}{text}{closing}"


class Crate:
    """The JSON of one crate."""

    def __init__(self, document: Json) -> None:
        if document["format_version"] != FORMAT_VERSION:
            raise SystemExit(f"rustdoc's JSON is not of version {FORMAT_VERSION}: adapt {__file__}")
        self.items = {int(number): item for number, item in document["index"].items()}
        paths = document["paths"].items()
        self.keys = {int(number): (path["kind"], *path["path"]) for number, path in paths}
        self.root = self.keys[document["root"]]
        # A private module is listed, without a path, if a glob re-exports its items.
        for number, item in self.items.items():
            if "module" in item["inner"]:
                self.keys.setdefault(number, ("module", self.root[1], str(number)))


class Api:
    """The public items of several crates, which may re-export each other's."""

    def __init__(self, documents: Iterable[Json], released: Listing) -> None:
        self.crates = [Crate(document) for document in documents]
        self.items = {
            key: (crate, crate.items[number])
            for crate in self.crates
            for number, key in crate.keys.items()
            if number in crate.items and key[1] == crate.root[1]
        }
        self.paths: dict[Key, list[str]] = defaultdict(list)
        for crate in self.crates:
            self.add_path(crate.root[1], crate.root)
        described = {path for path, facts in released.items() if min(facts)[0] != "="}
        for key, paths in self.paths.items():
            home = "::".join(key[1:])
            paths.sort(key=lambda p: (p not in described, p != home, not p.startswith(key[1]), p))
        self.pending = list(self.paths)

    def add_path(self, path: str, key: Key) -> None:
        self.paths[key].append(path)
        if key[0] == "module" and key in self.items:
            for (name, _), child in self.exports(key).items():
                self.add_path(f"{path}::{name}", child)

    def exports(self, parent: Key) -> dict[tuple[str, bool], Key]:
        """Returns what `use parent::*` imports, by name and by whether it is a value."""
        crate, module = self.items[parent]
        kind, inner = variant_of(module["inner"])
        named, globbed = {}, {}
        for number in inner["variants" if kind == "enum" else "items"]:
            item = crate.items[number]
            if is_private(item) or is_for_tests(item):
                continue
            use = item["inner"].get("use")
            key = crate.keys[use["id"] if use else number]
            if use and use["is_glob"]:
                globbed |= self.exports(key)
            else:
                named[(use or item)["name"], key[0] in ("function", "constant", "static")] = key
        return globbed | named

    def name(self, key: Key) -> str:
        """Returns the name of an item in facts."""
        if key[1] in ("std", "core", "alloc"):
            # The standard library often moves definitions between its private modules.
            return PRELUDE.sub("", f"{key[2]}::{key[-1]}")
        if key not in self.items:
            return "::".join(key[1:])
        item = self.items[key][1]
        if key not in self.paths and (is_private(item) or is_for_tests(item)):
            return PRIVATE
        if key not in self.paths:
            # A caller cannot name this item, but can use it through the signature that mentions it.
            self.paths[key] = [f"{key[1]}::_::{key[-1]}"]
            self.pending.append(key)
        return self.paths[key][0]

    def listing(self) -> Listing:
        listing: Listing = defaultdict(set)
        while self.pending:
            key = self.pending.pop()
            if key in self.items and key[0] not in ("module", "variant"):
                crate, item = self.items[key]
                for path, fact in Describer(self, crate).item(self.name(key), item):
                    if PRIVATE not in fact:
                        listing[path].add(fact)
                aliases = self.paths[key][1:]
            else:
                aliases = self.paths[key]
            for path in aliases:
                target = key[-1] if key[0] == "variant" else self.name(key)
                listing[path].add("mod" if key[0] == "module" else f"= {target}")
        return dict(listing)


class Describer:
    """Writes the facts of a crate's items. Inside an `impl`, `this` stands for `Self`."""

    def __init__(self, api: Api, crate: Crate, this: str = "Self") -> None:
        self.api, self.crate, self.this = api, crate, this

    def item(self, path: str, item: Json) -> Iterator[tuple[str, str]]:
        kind, inner = variant_of(item["inner"])
        match kind:
            case "struct" | "enum":
                yield path, kind + self.generics(inner["generics"])
                yield from self.members(path, item)
                yield from self.impls(path, inner["impls"])
            case "variant":
                yield path, f"{variant_of(inner['kind'])[0]} variant"
                yield from self.members(path, item)
            case "trait":
                yield from self.trait(path, inner)
            case "function":
                header = [word for word in ("async", "unsafe") if inner["header"][f"is_{word}"]]
                signature = self.signature(inner["sig"]) + self.generics(inner["generics"])
                yield path, " ".join([*header, f"fn{signature}"])
                if inner["header"]["is_const"]:
                    yield path, "const"
            case "constant" | "assoc_const" | "static":
                yield path, f"{kind} {self.type(inner['type'])}"
            case "type_alias" | "assoc_type":
                bounds = self.bounds(inner.get("bounds", []))
                value = inner["type"] and self.type(inner["type"])
                parts = ("type", self.generics(inner["generics"]), bounds, value)
                yield path, " ".join(filter(None, parts))
            case "macro":
                yield path, kind
            case _:
                raise SystemExit(f"{path}: cannot describe a {kind}: adapt {__file__}")

    def members(self, path: str, item: Json) -> Iterator[tuple[str, str]]:
        """Describes public fields or variants, and whether a caller can rely on having them all."""
        kind, inner = variant_of(item["inner"])
        content = inner if kind == "enum" else variant_of(inner["kind"])[1]
        if isinstance(content, dict):
            word = "variants" if kind == "enum" else "fields"
            numbers, has_private, brackets = content[word], content[f"has_stripped_{word}"], "{}"
        else:
            numbers, has_private, brackets = content or [], None in (content or []), "()"
        members = [self.crate.items[number] for number in numbers if number is not None]
        has_private = has_private or any(map(is_private, members))
        for member in filterfalse(is_private, members):
            if kind == "enum":
                yield from self.item(f"{path}::{member['name']}", member)
            else:
                yield f"{path}.{member['name']}", self.type(member["inner"]["struct_field"])
        if not has_private and "non_exhaustive" not in item["attrs"]:
            # The order of variants decides casts and comparisons.
            names = [member["name"] for member in members]
            names = ", ".join(names if kind == "enum" else sorted(names))
            listed = "" if content is None else f" {brackets[0]}{names}{brackets[1]}"
            yield path, f"exhaustive{listed}"

    def trait(self, path: str, trait: Json) -> Iterator[tuple[str, str]]:
        bounds = enclose(": ", [self.bounds(trait["bounds"])], "")
        yield (
            path,
            f"{'unsafe ' * trait['is_unsafe']}trait{self.generics(trait['generics'])}{bounds}",
        )
        if trait["is_dyn_compatible"]:
            yield path, "dyn"
        for item in map(self.crate.items.get, trait["items"]):
            kind, inner = variant_of(item["inner"])
            yield from self.item(f"{path}::{item['name']}", item)
            default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]
            yield f"{path}::{item['name']}", "provided" if inner[default] else "required"
        # The implementations for our own types are facts of those types.
        for number in trait["implementations"]:
            target = self.crate.items[number]["inner"]["impl"]["for"].get("resolved_path")
            if not target or self.crate.keys[target["id"]] not in self.api.items:
                yield from self.impls(path, [number])

    def impls(self, path: str, numbers: list[int]) -> Iterator[tuple[str, str]]:
        for block in map(self.crate.items.get, numbers):
            impl = block["inner"]["impl"]
            if impl["blanket_impl"] or impl["is_negative"] or is_for_tests(block):
                continue
            target, generics = self.type(impl["for"]), self.generics(impl["generics"])
            scope = "" if target == path and not generics else f" for {target}{generics}"
            inside = Describer(self.api, self.crate, "Self" if target == path else target)
            items = [self.crate.items[number] for number in impl["items"]]
            if not impl["trait"]:
                for item in filterfalse(is_private, items):
                    facts = inside.item(f"{path}::{item['name']}", item)
                    yield from ((at, fact + scope) for at, fact in facts if not is_for_tests(item))
            elif (trait := self.path(impl["trait"])) not in UNSTABLE_TRAITS:
                types = ((item["name"], item["inner"].get("assoc_type")) for item in items)
                types = sorted(f"{name} = {inside.type(it['type'])}" for name, it in types if it)
                yield path, f"impl {trait}{scope}{enclose(' {', types, '}')}"

    def type(self, value: Json) -> str:
        kind, inner = variant_of(value)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "primitive" if inner == "never":
                # Since Rust 1.100, these are one type.
                return "Infallible"
            case "generic" | "primitive":
                return self.this if inner == "Self" else inner
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' * (len(inner) == 1)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref" | "raw_pointer":
                sigil = "&" if kind == "borrowed_ref" else "*"
                lifetime = enclose("", [inner.get("lifetime") or ""], " ")
                return f"{sigil}{lifetime}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                traits = sorted(self.path(bound["trait"]) for bound in inner["traits"])
                return f"dyn {' + '.join(filter(None, [*traits, inner['lifetime']]))}"
            case "function_pointer":
                return f"fn{self.signature(inner['sig'])}"
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}{self.args(inner['args'])}"
        raise SystemExit(f"cannot describe the type {value}: adapt {__file__}")

    def path(self, path: Json) -> str:
        return self.api.name(self.crate.keys[path["id"]]) + self.args(path["args"])

    def args(self, args: Json) -> str:
        if not args:
            return ""
        kind, inner = variant_of(args)
        if kind == "parenthesized":
            return self.signature({**inner, "inputs": [("", it) for it in inner["inputs"]]})
        parts = [self.term(arg) for arg in inner["args"]]
        for constraint in inner["constraints"]:
            kind, bound = variant_of(constraint["binding"])
            bound = f" = {self.term(bound)}" if kind == "equality" else f": {self.bounds(bound)}"
            parts.append(constraint["name"] + bound)
        return enclose("<", parts, ">")

    def term(self, term: Json) -> str:
        kind, inner = variant_of(term)
        return (
            self.type(inner) if kind == "type" else inner if kind == "lifetime" else inner["expr"]
        )

    def signature(self, signature: Json) -> str:
        # A method can also be called with a dot, so its receiver is marked.
        inputs = ("self: " * (name == "self") + self.type(it) for name, it in signature["inputs"])
        output = f" -> {self.type(signature['output'])}" if signature["output"] else ""
        return f"({', '.join(inputs)}){output}"

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(sorted(map(self.bound, bounds)))

    def bound(self, bound: Json) -> str:
        kind, inner = variant_of(bound)
        if kind == "trait_bound":
            return "?" * (inner["modifier"] == "maybe") + self.path(inner["trait"])
        return (
            inner if kind == "outlives" else f"use<{', '.join(variant_of(it)[1] for it in inner)}>"
        )

    def generics(self, generics: Json) -> str:
        """Describes parameters, and then their bounds, wherever those are written."""
        names, clauses = [], []
        for parameter in generics["params"]:
            name, (kind, inner) = parameter["name"], variant_of(parameter["kind"])
            if inner.get("is_synthetic"):
                continue
            default = inner.get("default")
            default = self.type(default) if default and kind == "type" else default
            names.append(f"{name} = {default}" if default else name)
            clauses += [f"{name}: {self.bound(bound)}" for bound in inner.get("bounds", [])]
            clauses += [f"{name}: {lifetime}" for lifetime in inner.get("outlives", [])]
            clauses += [f"const {name}: {self.type(inner['type'])}"] if kind == "const" else []
        for _, inner in map(variant_of, generics["where_predicates"]):
            name = inner.get("lifetime") or self.type(inner["type"])
            clauses += [f"{name}: {self.bound(bound)}" for bound in inner.get("bounds", [])]
            clauses += [f"{name}: {lifetime}" for lifetime in inner.get("outlives", [])]
        return enclose(" <", names, ">") + enclose(" where ", sorted(clauses), "")
