"""bom.py PACKAGE TARGET NOTICES [BINARY BOM]: describes the crates that the package's binary is built from.

Writes the crates' licence texts to NOTICES, and for Linux a CycloneDX 1.5 bill of materials to BOM. The crates come from
`cargo tree`, which resolves features for this one package; `cargo metadata` alone would add those of the tests.
"""

import collections
import datetime
import hashlib
import json
import os
import pathlib
import re
import subprocess
import sys
import tomllib
import urllib.parse
import uuid

ROOT = pathlib.Path(__file__).resolve().parent.parent
LICENCE_FILE = re.compile(r"licen[sc]e|copying|copyright|notice", re.IGNORECASE)


def cargo(*arguments):
    return subprocess.run(["cargo", *arguments, "--locked"], cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def dependency_graph(package, target):
    """Maps each (name, version) to its direct dependencies. The first key is the binary's own crate."""
    graph = {}
    path = []
    tree = cargo("tree", "-p", package, "--target", target, "--edges", "normal,no-proc-macro", "--prefix", "depth")
    for line in tree.splitlines():
        depth, name, version = re.match(r"(\d+)(\S+) v(\S+)", line).groups()
        crate = (name, version)
        path[int(depth) :] = [crate]
        graph.setdefault(crate, set())
        if len(path) > 1:
            graph[path[-2]].add(crate)
    return graph


def purl(crate):
    return f"pkg:cargo/{crate[0]}@{urllib.parse.quote(crate[1])}"


def component(crate, package, checksum):
    entry = {"type": "library", "bom-ref": purl(crate), "name": crate[0], "version": crate[1]}
    # A package URL would attribute this workspace's crates to crates.io.
    if package["source"]:
        entry["purl"] = purl(crate)
    if package["license"]:
        # Old manifests write "MIT/Apache-2.0".
        entry["licenses"] = [{"expression": re.sub(r"\s*/\s*", " OR ", package["license"])}]
    if checksum:
        entry["hashes"] = [{"alg": "SHA-256", "content": checksum}]
    return entry


def runtime_components(target):
    """The libraries that the toolchain links. The versions are this machine's, so they hold only for a binary built here."""
    rust = subprocess.check_output(["rustc", "--version"], cwd=ROOT, text=True).split()[1]
    is_native = target.startswith(os.uname().machine)
    package = "libc6-dev" if is_native else f"libc6-dev-{'arm64' if target.startswith('aarch64') else 'amd64'}-cross"
    glibc = subprocess.run(["dpkg-query", "-W", "-f", "${Version}", package], capture_output=True, text=True).stdout
    return [
        {"type": "library", "bom-ref": name, "name": name, "version": version or "unknown", "licenses": [{"expression": licence}]}
        for name, version, licence in [("rust-std", rust, "MIT OR Apache-2.0"), ("glibc", glibc, "LGPL-2.1-or-later")]
    ]


def notices(packages):
    """Lists the crates, then each distinct licence text once, with the crates that ship it."""
    lines = ["buildbuildbuild contains these Rust crates.", ""]
    users = collections.defaultdict(list)
    for package in packages:
        title = f"{package['name']} {package['version']}"
        lines.append(f"{title}: {package['license']}")
        folder = pathlib.Path(package["manifest_path"]).parent
        # Crates that bundle a C library keep its licence one level down.
        for file in sorted([*folder.glob("*"), *folder.glob("*/*")]):
            if LICENCE_FILE.match(file.name) and file.is_file() and file.suffix != ".rs":
                users[file.read_text(encoding="utf-8", errors="replace").strip()].append(title)
    for text, titles in users.items():
        lines += ["", "=" * 80, *dict.fromkeys(titles), "=" * 80, "", text]
    return "\n".join(lines) + "\n"


def bill_of_materials(graph, packages, target, binary):
    lock = tomllib.loads((ROOT / "Cargo.lock").read_text())
    checksums = {(package["name"], package["version"]): package.get("checksum") for package in lock["package"]}
    own, *crates = graph
    crates.sort()
    digest = hashlib.sha256(pathlib.Path(binary).read_bytes()).hexdigest()
    runtime = runtime_components(target)
    edges = {purl(crate): sorted(map(purl, graph[crate])) for crate in [own, *crates]}
    edges[purl(own)] += [entry["bom-ref"] for entry in runtime]
    time = datetime.datetime.fromtimestamp(int(os.environ["SOURCE_DATE_EPOCH"]), datetime.timezone.utc)
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_OID, digest).urn,
        "version": 1,
        "metadata": {
            "timestamp": time.isoformat(),
            "component": component(own, packages[own], digest) | {"type": "application"},
            "properties": [{"name": "cdx:rustc:sbom:target:triple", "value": target}],
        },
        "components": [component(crate, packages[crate], checksums[crate]) for crate in crates] + runtime,
        "dependencies": [{"ref": reference, "dependsOn": others} for reference, others in edges.items()],
    }


def main(own_package, target, notices_file, binary=None, bom_file=None):
    graph = dependency_graph(own_package, target)
    metadata = json.loads(cargo("metadata", "--format-version", "1", "--filter-platform", target))
    packages = {(package["name"], package["version"]): package for package in metadata["packages"]}
    foreign = [packages[crate] for crate in sorted(graph) if packages[crate]["source"]]
    pathlib.Path(notices_file).write_text(notices(foreign), encoding="utf-8")
    if bom_file:
        pathlib.Path(bom_file).write_text(json.dumps(bill_of_materials(graph, packages, target, binary), indent=1) + "\n")


if __name__ == "__main__":
    if len(sys.argv) not in (4, 6):
        sys.exit(__doc__)
    main(*sys.argv[1:])
