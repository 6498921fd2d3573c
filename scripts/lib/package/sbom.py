"""Prints the software bill of materials of one executable, in CycloneDX 1.5.

It lists what is linked or embedded: crates with the features of a release build, the C and C++
libraries that they bundle, and the dashboard's npm packages. Build and test tools are left out.
"""

import argparse
import json
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

ROOT = Path(__file__).resolve().parents[3]

Json = dict[str, object]


@dataclass(frozen=True)
class BundledLibrary:
    """A library whose source is in a crate. The crate's version names it after the "+"."""

    name: str
    license: str


BUNDLED = {
    "librocksdb-sys": BundledLibrary("rocksdb", "Apache-2.0"),
    "tikv-jemalloc-sys": BundledLibrary("jemalloc", "BSD-2-Clause"),
    "zstd-sys": BundledLibrary("zstd", "BSD-3-Clause"),
}


def component(kind: str, name: str, version: str, license_expression: str) -> Json:
    purl = f"pkg:{kind}/{quote(name)}@{quote(version)}"
    result: Json = {"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl}

    if license_expression:
        # Older crates write "MIT/Apache-2.0", which is not an SPDX expression.
        result["licenses"] = [{"expression": re.sub(r" */ *", " OR ", license_expression)}]
    return result


def crate_checksums() -> dict[str, str]:
    """Returns the SHA-256 of each "NAME VERSION" in Cargo.lock. Python 3.10 has no TOML parser."""
    entry = r'name = "(.+)"\nversion = "(.+)"\nsource = .+\nchecksum = "(.+)"'
    found = re.findall(entry, (ROOT / "Cargo.lock").read_text())
    return {f"{name} {version}": checksum for name, version, checksum in found}


def crates(target: str) -> list[Json]:
    command = ["cargo", "tree", "--locked", "--target", target, "--edges", "normal,no-proc-macro"]
    command += ["--prefix", "none", "--color", "never", "--format", "{p}|{l}|"]
    tree = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout

    # The first line is clusterd. The others repeat for each user of a crate.
    checksums = crate_checksums()
    components: list[Json] = []
    for name, version, license_expression in sorted(set(re.findall(r"\n(\S+) v([^\s|]+).*?\|(.*)\|", tree))):
        crate = component("cargo", name, version, license_expression)
        crate["hashes"] = [{"alg": "SHA-256", "content": checksums[f"{name} {version}"]}]
        components.append(crate)

        if library := BUNDLED.get(name):
            library_version = re.findall(r"\+\D*([\d.]+)", version)[0]
            components.append(component("generic", library.name, library_version, library.license))
    return components


def dashboard_packages() -> list[Json]:
    lock = json.loads((ROOT / "embedded/dashboard/package-lock.json").read_text())

    by_reference: dict[object, Json] = {}
    for path, package in lock["packages"].items():
        # The empty path is the dashboard itself.
        if path and not package.get("dev"):
            name = path.rpartition("node_modules/")[2]
            entry = component("npm", name, package["version"], package.get("license", ""))
            by_reference[entry["bom-ref"]] = entry
    return list(by_reference.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--target", required=True, help="the Rust target triple")
    parser.add_argument("--version", required=True)
    parser.add_argument("--commit", required=True)
    parser.add_argument("--glibc", help="the version that is linked into the sample image's program")
    parser.add_argument("--libstdcxx", help="the version that is linked statically")
    options = parser.parse_args()

    components = crates(options.target) + dashboard_packages()
    if options.glibc:
        components.append(component("generic", "glibc", options.glibc, "LGPL-2.1-or-later"))
    if options.libstdcxx:
        runtime_license = "GPL-3.0-or-later WITH GCC-exception-3.1"
        components.append(component("generic", "libstdc++", options.libstdcxx, runtime_license))

    application = component("generic", "clusterd", options.version, "Apache-2.0")
    application["type"] = "application"
    application["properties"] = [
        {"name": "clusterd:commit", "value": options.commit},
        {"name": "clusterd:target", "value": options.target},
    ]

    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": application},
        "components": components,
    }
    json.dump(document, sys.stdout, indent=2)
    print()


if __name__ == "__main__":
    main()
