"""Prints a CycloneDX SBOM and writes the licence texts: sbom.py BINARY VERSION NOTICES CRATE TARGET"""

import hashlib
import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

from embedded import Program

binary, version, notices, package, target = sys.argv[1:]


def cargo(arguments):
    return subprocess.check_output(["cargo", *arguments.split(), "--locked"], text=True)


def purl(name, version):
    return f"pkg:cargo/{name}@{version.replace('+', '%2B')}"


def component(reference, name, version, licence, sha256=None):
    return {
        "type": "library",
        "bom-ref": reference,
        "purl": reference,
        "name": name,
        "version": version,
        "licenses": [{"expression": re.sub(" */ *", " OR ", licence)}],
        "hashes": [{"alg": "SHA-256", "content": sha256}] if sha256 else [],
    }


def add_libraries(program: Program, parent: str) -> None:
    for library in program.libraries():
        reference = f"pkg:generic/{library.name}" + (f"@{library.version}" if library.version else "")
        described = component(reference, library.name, library.version, library.licence)
        components[reference] = {field: value for field, value in described.items() if value is not None}
        graph[parent].add(reference)

        text = library.licence_text()
        if library.name not in texts[text]:
            texts[text].append(library.name)


# `cargo metadata` would include the features that only tests enable.
graph, path = {}, []
tree = cargo(f"tree -p {package} --target {target} --edges normal,no-proc-macro --prefix depth")
for depth, *crate in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.M):
    path[int(depth) :] = [purl(*crate)]
    graph.setdefault(path[-1], set())
    if len(path) > 1:
        graph[path[-2]].add(path[-1])
root = path[0]

locked = re.findall(r'name = "(.*)"\nversion = "(.*)"\nsource = .*\nchecksum = "(.*)"', Path("Cargo.lock").read_text())
checksums = {purl(*crate): checksum for *crate, checksum in locked}
components, texts = {}, defaultdict(list)
for crate in json.loads(cargo(f"metadata --format-version 1 --filter-platform {target}"))["packages"]:
    reference = purl(crate["name"], crate["version"])
    if reference in graph:
        components[reference] = component(reference, crate["name"], crate["version"], crate["license"], checksums.get(reference))
        for file in sorted(Path(crate["manifest_path"]).parent.iterdir()):
            if file.is_file() and re.match("licen[cs]e|copying|notice", file.name, re.I):
                texts[file.read_text(errors="replace")].append(crate["name"])

program = Program(Path(binary).read_bytes())
add_libraries(program, root)
for relay in program.relays():
    reference = f"pkg:generic/knot-relay@{version}?arch={relay.architecture()}"
    licence = components[root]["licenses"][0]["expression"]
    described = component(reference, "knot-relay", version, licence, hashlib.sha256(relay.content).hexdigest())
    components[reference] = described | {"type": "application"}
    graph[root].add(reference)
    graph[reference] = set()
    add_libraries(relay, reference)

if any(found["name"] == "knot-pages" for found in components.values()):
    # These vendored files begin with a comment that holds their package, version and licence.
    for file in ["xterm.js", "xterm-fit.js"]:
        script = Path("server/pages/static", file).read_text(encoding="utf-8")
        name, release, text = re.match(r"/\*! (\S+) ([\d.]+),.*?\n\n(.*?)\*/", script, re.S).groups()
        reference = f"pkg:npm/{name.replace('@', '%40')}@{release}"
        components[reference] = component(reference, name, release, "MIT")
        graph[root].add(reference)
        texts[text].append(name)

    htmx_version = re.search(r"htmx ([\d.]+)", Path("server/pages/static/htmx.js").read_text())[1]
    htmx = f"pkg:npm/htmx.org@{htmx_version}"
    components[htmx] = component(htmx, "htmx.org", htmx_version, "0BSD")
    graph[root].add(htmx)
Path(notices).write_text("".join(f"==== {', '.join(names)}\n\n{text}\n" for text, names in texts.items()))

hashes = [{"alg": "SHA-256", "content": hashlib.sha256(Path(binary).read_bytes()).hexdigest()}]
sbom = {
    "bomFormat": "CycloneDX",
    "specVersion": "1.5",
    "version": 1,
    "metadata": {"component": components.pop(root) | {"type": "application", "version": version, "hashes": hashes}},
    "components": list(components.values()),
    "dependencies": [{"ref": reference, "dependsOn": sorted(needed)} for reference, needed in graph.items()],
}
print(json.dumps(sbom, indent=2))
