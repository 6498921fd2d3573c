"""Lists what a program may rely on, one line for each promise. A line that disappears is a break.

An exhaustive type also has a line with all its fields or variants, and a trait one with the methods that
have no default, so that an addition to those is a break too.
"""

from collections.abc import Iterator

from signatures import Json, Writer, variant

# The compiler implements these itself, and no stable program can name them.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


class Library:
    def __init__(self, document: Json, released_paths: list[set[str]]) -> None:
        """`released_paths` has the paths of each release, the oldest first."""
        self.document = document
        self.writer = Writer(self.name_of)

        self.paths: dict[int, list[str]] = {}
        self.visit_module(document["root"], "", ())

        # An item goes by its oldest name, so that a move or a rename with an alias changes no line.
        def age(path: str) -> tuple[int, int, str]:
            ages = (age for age, paths in enumerate(released_paths) if path in paths)
            return next(ages, len(released_paths)), len(path), path

        self.names = {id_: min(paths, key=age) for id_, paths in self.paths.items()}

    def item(self, id_: int) -> Json:
        return self.document["index"].get(str(id_))

    def visit_module(self, module: int, prefix: str, parents: tuple[int, ...]) -> None:
        for id_ in self.item(module)["inner"]["module"]["items"]:
            item = self.item(id_)
            kind, content = variant(item["inner"])

            name = item["name"]
            if kind == "use":
                name = content["name"]
                id_ = content["id"]
            if kind == "use" and content["is_glob"]:
                self.visit_module(id_, prefix, (*parents, module))
                continue

            self.paths.setdefault(id_, []).append(prefix + name)
            target = self.item(id_)
            if target and "module" in target["inner"] and id_ not in parents:
                self.visit_module(id_, f"{prefix}{name}::", (*parents, module))

    def name_of(self, path: Json) -> str:
        summary = self.document["paths"].get(str(path["id"]))
        if summary and summary["crate_id"] != 0:
            crate, *_, name = summary["path"]
            return str(name if crate in ("std", "core", "alloc") else f"{crate}::{name}")
        return self.names.get(path["id"]) or str(path["path"].rsplit("::", 1)[-1])

    def lines(self) -> set[str]:
        lines: set[str] = set()
        for id_, name in self.names.items():
            lines.update(f"path {path}" + (f" = {name}" if path != name else "") for path in self.paths[id_])
            if item := self.item(id_):
                lines.update(self.describe(item, name))
        return lines

    def describe(self, item: Json, name: str) -> Iterator[str]:
        kind, content = variant(item["inner"])
        write = self.writer
        is_exhaustive = "non_exhaustive" not in item["attrs"]

        if kind == "function":
            header = content["header"]
            yield (
                f"{'async ' if header['is_async'] else ''}fn {name}"
                f"{write.generics(content['generics'])}{write.signature(content['sig'])}"
            )
            if header["is_const"]:
                yield f"const fn {name}"
        elif kind in ("constant", "static", "assoc_const"):
            yield f"const {name}: {write.type(content['type'])}"
        elif kind in ("type_alias", "assoc_type") and content["type"]:
            yield f"type {name}{write.generics(content['generics'])} = {write.type(content['type'])}"
        elif kind in ("struct", "variant"):
            yield from self.describe_fields(content["kind"], name, is_exhaustive)
        elif kind == "enum":
            variants = [self.item(id_) for id_ in content["variants"]]
            for member in variants:
                yield f"variant {name}::{member['name']}"
                yield from self.describe(member, f"{name}::{member['name']}")
            if is_exhaustive:
                yield f"match {name} {{{', '.join(sorted(member['name'] for member in variants))}}}"
        elif kind == "trait":
            yield from self.describe_trait(content, name)

        if kind in ("struct", "enum"):
            yield f"{kind} {name}{write.generics(content['generics'])}"
            for id_ in content["impls"]:
                yield from self.describe_impl(self.item(id_)["inner"]["impl"], name)

    def describe_fields(self, shape: Json, name: str, is_exhaustive: bool) -> Iterator[str]:
        kind, content = variant(shape)
        if kind == "tuple":
            ids = content
            has_private_fields = None in content
        else:
            ids = content["fields"] if content else []
            has_private_fields = bool(content and content["has_stripped_fields"])

        fields = [self.item(id_) for id_ in ids if id_ is not None]
        for field in fields:
            yield f"field {name}.{field['name']}: {self.writer.type(field['inner']['struct_field'])}"

        if is_exhaustive and not has_private_fields:
            yield f"construct {name} {{{', '.join(sorted(field['name'] for field in fields))}}}"

    def describe_trait(self, trait: Json, name: str) -> Iterator[str]:
        required = []
        for member in map(self.item, trait["items"]):
            yield from self.describe(member, f"{name}::{member['name']}")
            _, content = variant(member["inner"])
            if not (content.get("has_body") or content.get("value")):
                required.append(member["name"])

        supertraits = self.writer.bounds(trait["bounds"])
        generics = self.writer.generics(trait["generics"])
        yield f"trait {name}{generics}: {supertraits} requires {{{', '.join(sorted(required))}}}"
        if trait["is_dyn_compatible"]:
            yield f"dyn {name}"

    def describe_impl(self, block: Json, name: str) -> Iterator[str]:
        trait = block["trait"]
        if trait is None:
            for member in map(self.item, block["items"]):
                yield from self.describe(member, f"{name}::{member['name']}")
            return

        is_promise = not (block["blanket_impl"] or block["is_negative"])
        if is_promise and self.name_of(trait) not in UNSTABLE_TRAITS:
            yield f"impl {self.writer.path(trait)} for {self.writer.type(block['for'])}"
