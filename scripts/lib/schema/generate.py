"""The program of scripts/schema. src/object/schema/table.rs describes the table's format.

It derives from the Go types what upstream's OpenAPI generator does, without the descriptions. Nothing is ever removed
from the table, because stored objects and older clients may still have it.
"""

import argparse
import json
import re
import sys
from pathlib import Path

import defaults
from go_source import Member, Source, Type, markers

TABLE = Path(__file__).resolve().parents[3] / "embedded/schema.txt"
DECISIONS = TABLE.with_name("schema-decisions.txt")

SCALARS = {"string": "string", "bool": "bool", "int32": "int32", "int64": "int64", "float64": "double", "[]byte": "bytes"}
ZEROS = {"string": '""', "bool": "false", "int32": "0", "int64": "0"}
# The Go types that are primitives in the table.
PRIMITIVES = {
    "api.resource.Quantity": "Quantity",
    "apiextensions.v1.JSON": "Any",
    "apiextensions.v1.JSONSchemaPropsOrArray": "SchemaOrArray",
    "apiextensions.v1.JSONSchemaPropsOrBool": "SchemaOrBool",
    "apiextensions.v1.JSONSchemaPropsOrStringArray": "SchemaOrStrings",
    "meta.v1.FieldsV1": "Fields",
    "meta.v1.MicroTime": "MicroTime",
    "meta.v1.Time": "Time",
    "pkg.runtime.RawExtension": "Any",
    "pkg.types.NodeName": "string",
    "pkg.types.UID": "string:types.UID",
    "util.intstr.IntOrString": "IntOrString",
}

# A type's lines by field name. The first line has the name "".
Lines = dict[str, str]


class Generator:
    def __init__(self, source: Source) -> None:
        self.source = source
        self.table: dict[str, Lines] = {}
        self.feature_gates: dict[str, list[str]] = {}

    def add_type(self, name: str) -> None:
        """Adds a type and all that it refers to."""
        if name in self.table:
            return

        struct = self.source.types[name]
        self.table[name] = {"": name}
        self.add_fields(name, name, "")

        if self.table[name].get("kind") == " kind string -":
            self.table[name][""] += f" @{self.source.api_versions[struct.package]}/{name.split('.')[-1]}"
        if markers(struct.comments, "structType") == ["atomic"]:
            self.table[name][""] += " atomic"

    def add_fields(self, owner: str, holder: str, outer_numbers: str) -> None:
        """Adds the fields of `holder`, which is `owner` or is inlined in it."""
        struct = self.source.types[holder]
        for member in struct.members:
            number = outer_numbers + member.number
            if member.type.endswith("TypeMeta"):
                # These two are in the protobuf envelope.
                self.table[owner] |= {name: f" {name} string -" for name in ["apiVersion", "kind"]}
            elif member.number == "-":
                sys.exit(f"error: generated.proto has no number for {holder}.{member.json}")
            elif not member.json:
                self.add_fields(owner, struct.resolve(member.type), f"{number}.")
            else:
                location = number if holder == owner else f"{number}:{holder.split('.')[-1]}"
                self.table[owner][member.json] = self.field_line(struct, member, location)
                self.feature_gates[f"{owner}.{member.json}"] = markers(member.comments, "featureGate")

    def field_line(self, struct: Type, member: Member, location: str) -> str:
        kind = self.type_of(struct, member.type)
        is_struct = kind in self.table
        is_pointer = member.type.startswith("*")
        omits_empty = "omitempty" in member.tags["json"]

        mark = "?" if is_pointer and not is_struct else ""
        if markers(member.comments, "required") or not (omits_empty or markers(member.comments, "optional")):
            mark = "!"

        default = None
        if declared := markers(member.comments, "default"):
            constant = re.fullmatch(r"ref\((\w+)\)", declared[0])
            default = json.dumps(self.source.constants[struct.resolve(constant[1])]) if constant else declared[0]
        elif is_struct and not is_pointer:
            default = "{}"
        elif not is_pointer and not omits_empty:
            default = ZEROS.get(kind.split(":")[0])

        words = [member.json + mark, kind.replace(f"{struct.package}.", ""), location, *merge_words(member)]
        return " " + " ".join(words + ([f"={default}"] if default else []))

    def type_of(self, struct: Type, go_type: str) -> str:
        go_type = go_type.removeprefix("*")
        if go_type in SCALARS:
            return SCALARS[go_type]
        if go_type.startswith("[]"):
            return "[]" + self.type_of(struct, go_type[2:])
        if go_type.startswith("map["):
            return "{}" + self.type_of(struct, go_type.partition("]")[2]).split(":")[0]

        name = struct.resolve(go_type)
        if name in PRIMITIVES:
            return PRIMITIVES[name]
        if name not in self.source.types:
            sys.exit(f"error: no directory has {name}: name one that does, or add it to PRIMITIVES in {__file__}")

        named = self.source.types[name]
        if named.alias in ["", "struct{}"]:
            self.add_type(name)
            return name
        if named.alias == "string" and "." not in go_type:
            return "string:" + name.partition(".")[2]
        return self.type_of(named, named.alias)


def merge_words(member: Member) -> list[str]:
    """Returns how server-side apply and strategic patches merge a field."""
    words = []
    list_type = markers(member.comments, "listType")
    if list_type == ["set"]:
        words.append("set")
    if list_type == ["map"]:
        words.append(f"map({','.join(markers(member.comments, 'listMapKey'))})")
    words += markers(member.comments, "(?:mapType|structType)")

    key = member.tags.get("patchMergeKey")
    for strategy in filter(None, member.tags.get("patchStrategy", "").split(",")):
        words.append(f"merge({key})" if strategy == "merge" and key else strategy)
    return words


def read_table() -> dict[str, Lines]:
    table = {}
    for block in re.split(r"\n(?=\S)", TABLE.read_text()):
        header, *fields = block.splitlines()
        table[header.split()[0]] = {"": header} | {line.split()[0].rstrip("!?"): line for line in fields}
    return table


def merge(table: dict[str, Lines], generated: dict[str, Lines], *, replace: bool) -> list[str]:
    """Returns the new fields of the types that the table already had."""
    added = []
    for name, lines in sorted(generated.items()):
        known = table.setdefault(name, lines)
        for field in sorted(known.keys() | lines.keys()):
            if field not in known:
                known[field] = lines[field]
                added.append(f"{name}.{field}")
            elif field not in lines:
                print(f"removed upstream: {name}.{field}")
            # The kinds of the package meta belong to other groups, which the Go types do not say.
            elif known[field] != lines[field] and (field or not name.startswith("meta.")):
                print(f"changed upstream: {name}:{known[field]} ->{lines[field]}")
                if replace:
                    known[field] = lines[field]
    return added


def add_common_kinds(table: dict[str, Lines], api_version: str) -> None:
    for kind in ["DeleteOptions", "WatchEvent"]:
        name, *kinds = table[f"meta.v1.{kind}"][""].split()
        table[name][""] = " ".join([name, *sorted({*kinds, f"@{api_version}/{kind}"})])


def report_undecided(directories: list[Path]) -> None:
    """Lists the kinds, fields and feature gates without a decision, and fails if there are any."""
    problems = []
    if undecided := re.findall(r"^\S+ undecided.*", DECISIONS.read_text(), re.MULTILINE):
        print(*undecided, sep="\n")
        problems.append(f"{len(undecided)} kinds and fields need a decision in {DECISIONS}")

    gate_lists = [file for directory in directories if (file := directory / defaults.GATE_LIST).is_file()]
    if not gate_lists:
        print("Feature gates were not checked: only a checkout of kubernetes/kubernetes lists them.")
    elif gates := defaults.undecided_gates(gate_lists[-1]):
        print(*(f"gate {gate}" for gate in gates), sep="\n")
        problems.append(f"{len(gates)} feature gates need a line in {defaults.DECISIONS}")

    if problems:
        sys.exit("\n".join(problems))


def main() -> None:
    parser = argparse.ArgumentParser("scripts/schema", description="See docs/internals/kubernetes-release.md.")
    parser.add_argument("directory", type=Path, nargs="+")
    parser.add_argument("--replace", action="store_true", help="also rewrite the lines that upstream has changed")
    arguments = parser.parse_args()

    source = Source()
    for directory in arguments.directory:
        if not any(directory.rglob("generated.proto")):
            parser.error(f"{directory} has no generated.proto: name a checkout of Kubernetes")
        source.read(directory.resolve())

    table = read_table()
    stable = [name for name in source.types if re.search(r"\.v\d+\.", name) and name not in table]
    kinds = sorted(name for name in stable if markers(source.types[name].comments, "genclient"))

    generator = Generator(source)
    for name in {*table, *kinds, *(f"{kind}List" for kind in kinds)} & source.types.keys():
        generator.add_type(name)
    fields = merge(table, generator.table, replace=arguments.replace)
    for kind in kinds:
        add_common_kinds(table, source.api_versions[source.types[kind].package])

    with DECISIONS.open("a") as decisions:
        for name in kinds + fields:
            print(name, "undecided", *generator.feature_gates.get(name, []), file=decisions)
    TABLE.write_text("".join(f"{table[name][field]}\n" for name in sorted(table) for field in sorted(table[name])))

    report_undecided(arguments.directory)


if __name__ == "__main__":
    main()
