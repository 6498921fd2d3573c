"""Writes the types and signatures of rustdoc's JSON as text that is close to Rust."""

from collections.abc import Callable, Iterable
from typing import Any

Json = Any


def variant(value: Json) -> tuple[str, Json]:
    """Splits one of serde's enums into its name and its content."""
    if isinstance(value, str):
        return value, None
    [(name, content)] = value.items()
    return name, content


def enclosed(parts: Iterable[str], start: str, end: str) -> str:
    text = ", ".join(parts)
    return start + text + end if text else ""


class Writer:
    def __init__(self, name_of: Callable[[Json], str]) -> None:
        self.name_of = name_of

    def path(self, path: Json) -> str:
        return self.name_of(path) + self.arguments(path["args"])

    def arguments(self, arguments: Json) -> str:
        if arguments is None:
            return ""
        kind, content = variant(arguments)
        if kind == "parenthesized":
            return self.call(content["inputs"], content["output"])

        parts = [self.argument(argument) for argument in content["args"]]
        for constraint in content["constraints"]:
            kind, binding = variant(constraint["binding"])
            text = self.argument(binding) if kind == "equality" else self.bounds(binding)
            parts.append(f"{constraint['name']} = {text}")
        return enclosed(parts, "<", ">")

    def argument(self, argument: Json) -> str:
        kind, content = variant(argument)
        if kind == "type":
            return self.type(content)
        return str(content if kind == "lifetime" else content["expr"])

    def call(self, inputs: list[Json], output: Json) -> str:
        result = f" -> {self.type(output)}" if output else ""
        return f"({', '.join(map(self.type, inputs))}){result}"

    def bounds(self, bounds: list[Json]) -> str:
        parts = []
        for kind, content in map(variant, bounds):
            if kind == "trait_bound":
                maybe = "?" if content["modifier"] == "maybe" else ""
                parts.append(maybe + self.path(content["trait"]))
            elif kind == "outlives":
                parts.append(content)
            else:
                parts.append(f"use<{', '.join(variant(captured)[1] for captured in content)}>")
        return " + ".join(parts)

    def type(self, value: Json) -> str:
        kind, content = variant(value)
        if kind in ("generic", "primitive"):
            return str(content)
        if kind == "resolved_path":
            return self.path(content)
        if kind == "tuple":
            return f"({', '.join(map(self.type, content))})"
        if kind == "slice":
            return f"[{self.type(content)}]"
        if kind == "array":
            return f"[{self.type(content['type'])}; {content['len']}]"
        if kind == "impl_trait":
            return f"impl {self.bounds(content)}"
        if kind == "dyn_trait":
            return "dyn " + " + ".join(self.path(bound["trait"]) for bound in content["traits"])
        if kind == "function_pointer":
            return "fn" + self.signature(content["sig"])
        if kind == "qualified_path":
            return f"{self.type(content['self_type'])}::{content['name']}"
        if kind == "borrowed_ref":
            lifetime = f"{content['lifetime']} " if content["lifetime"] else ""
            return f"&{lifetime}{'mut ' if content['is_mutable'] else ''}{self.type(content['type'])}"
        raise ValueError(f"rustdoc wrote a type of the unknown kind {kind!r}")

    def signature(self, signature: Json) -> str:
        return self.call([type_ for _name, type_ in signature["inputs"]], signature["output"])

    def generics(self, generics: Json) -> str:
        parts = []
        for parameter in generics["params"]:
            kind, content = variant(parameter["kind"])
            if kind == "type" and content["is_synthetic"]:
                continue
            bounds = self.bounds(content["bounds"]) if kind == "type" else ""
            parts.append(parameter["name"] + (f": {bounds}" if bounds else ""))

        for kind, content in map(variant, generics["where_predicates"]):
            if kind == "bound_predicate":
                parts.append(f"{self.type(content['type'])}: {self.bounds(content['bounds'])}")
        return enclosed(parts, "<", ">")
