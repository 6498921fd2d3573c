"""Reads the API types in upstream's Go files, and their field numbers in the generated.proto beside them."""

import re
from dataclasses import dataclass, field
from pathlib import Path

COMMENTS = r"((?:^[ \t]*(?://.*)?\n)*)"
TYPE = re.compile(COMMENTS + r"^type (\w+) (?:struct \{\n((?:.*\n)*?)\}|(\S+))", re.MULTILINE)
MEMBER = re.compile(r"((?:^\t//.*\n)*)^\t(?:(\w+) +)?([^\s/]+) +`(.*)`", re.MULTILINE)


@dataclass
class Member:
    """A field of a Go struct. `json` is empty if JSON inlines it."""

    json: str
    type: str
    number: str
    tags: dict[str, str]
    comments: str


@dataclass
class Type:
    """A struct, or another name for the type `alias`."""

    package: str
    imports: dict[str, str]
    comments: str
    alias: str
    members: list[Member]

    def resolve(self, go_name: str) -> str:
        """Turns `metav1.Time`, as written in this type's file, into `meta.v1.Time`."""
        prefix, _, name = go_name.rpartition(".")
        return f"{self.imports[prefix] if prefix else self.package}.{name}"


@dataclass
class Source:
    types: dict[str, Type] = field(default_factory=dict)
    constants: dict[str, str] = field(default_factory=dict)
    api_versions: dict[str, str] = field(default_factory=dict)

    def read(self, directory: Path) -> None:
        staging = directory / "staging/src/k8s.io"
        modules = ["api", "apimachinery/pkg/apis/meta", "apiextensions-apiserver", "kube-aggregator"]
        for root in [staging / module for module in modules] if staging.is_dir() else [directory]:
            for proto in sorted(root.rglob("generated.proto")):
                if "testapigroup" not in proto.parts:
                    self.read_package(proto)

    def read_package(self, proto: Path) -> None:
        package = package_of(proto.parent)
        messages = dict(re.findall(r"^message (\w+) \{(.*?)^\}", proto.read_text(), re.MULTILINE | re.DOTALL))

        for path in proto.parent.glob("*.go"):
            if "generated" in path.name or path.name.endswith("_test.go"):
                continue
            text = path.read_text()

            for name, value in re.findall(r'^(?:\t|const )(\w+) [\w ]*= "(.*)"', text, re.MULTILINE):
                self.constants[f"{package}.{name}"] = value
                if name == "GroupName":
                    self.api_versions[package] = f"{value}/{proto.parent.name}".lstrip("/")

            imported = re.findall(r'^(?:\t|import )(\w*) ?"(k8s\.io/.*)"', text, re.MULTILINE)
            imports = {alias or Path(module).name: package_of(Path(module)) for alias, module in imported}
            for comments, name, body, alias in TYPE.findall(text):
                members = read_members(body, messages.get(name, ""))
                self.types[f"{package}.{name}"] = Type(package, imports, comments, alias, members)


def package_of(directory: Path) -> str:
    return ".".join(directory.parts[-2:])


def read_members(body: str, message: str) -> list[Member]:
    # The numbers in Go's tags are not always those on the wire.
    numbers = dict(re.findall(r"^  \w.* (\w+) = (\d+);", message.lower(), re.MULTILINE))

    members = []
    for comments, name, go_type, tag in MEMBER.findall(body):
        tags = dict(re.findall(r'(\w+):"(.*?)"', tag))
        json = tags.get("json", "-").split(",")[0]
        spellings = [json, name, *re.findall(r"name=(\w+)", tag), go_type]
        number = next((numbers[one.lower()] for one in spellings if one.lower() in numbers), "-")
        if json != "-":
            members.append(Member(json, go_type, number, tags, comments))
    return members


def markers(comments: str, name: str) -> list[str]:
    """Returns the values of the comments `+name=value`. That of `+name` is empty."""
    return re.findall(rf"// ?\+{name}(?:=(.*))?$", comments, re.MULTILINE)
