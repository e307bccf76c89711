#!/usr/bin/env python3
"""Makes the files of a release. CONTRIBUTING.md ("Releases") lists them, and what each step needs.

  packaging/release.py                       builds and packs both targets for Linux
  packaging/release.py build macos-arm64     only compiles, on the machine that can
  packaging/release.py pack --tag v1.2.3     only packs; with a tag, every target must be there

The binaries go to target/binaries, and the release to target/release-files.
"""

import argparse
import gzip
import hashlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from embedded import ARCHITECTURES, MACH_O_ARM64, MUSL, Program

REPO = Path(__file__).resolve().parent.parent
TARGET_DIR = Path(os.environ.get("CARGO_TARGET_DIR", REPO / "target")).resolve()
VERSION: str = tomllib.loads((REPO / "Cargo.toml").read_text())["workspace"]["package"]["version"]
# Each program and its crate. Cargo builds them one by one: together, `knot` would get the simulator's planted bugs.
CRATES = {"knot": "knot-server", "knot-sim": "knot-sim", "netcheck": "knot-netcheck"}
OCI_INDEX = "application/vnd.oci.image.index.v1+json"


class ReleaseError(Exception):
    pass


@dataclass(frozen=True)
class Target:
    system: str
    # The architecture as Debian and images name it, and as the compiler does.
    architecture: str
    machine: str

    @property
    def name(self) -> str:
        return f"{self.system}-{self.architecture}"

    @property
    def triple(self) -> str:
        return f"{self.machine}-{'unknown-linux-musl' if self.system == 'linux' else 'apple-darwin'}"

    def binary(self, program: str) -> Path:
        return TARGET_DIR / "binaries" / self.name / program


LINUX = [Target("linux", "amd64", "x86_64"), Target("linux", "arm64", "aarch64")]
TARGETS = {target.name: target for target in [*LINUX, Target("macos", "arm64", "aarch64")]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("step", nargs="?", choices=["build", "pack", "all"], default="all")
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"of {', '.join(TARGETS)} (default: Linux)")
    parser.add_argument("--tag", help="the git tag, which must name the version in Cargo.toml")
    parser.add_argument("--profile", help="a cargo profile for all programs, such as dev for a quick trial")
    arguments = parser.parse_intermixed_args()

    if unknown := [name for name in arguments.targets if name not in TARGETS]:
        parser.error(f"no target is called {unknown[0]}; there are: {', '.join(TARGETS)}")
    if arguments.tag not in (None, f"v{VERSION}"):
        raise ReleaseError(f"the tag is {arguments.tag}, but the version in Cargo.toml needs v{VERSION}")
    targets = [TARGETS[name] for name in dict.fromkeys(arguments.targets)]

    if arguments.step != "build":
        check_packing_tools()
    if arguments.step != "pack":
        for target in targets or LINUX:
            build(target, arguments.profile)
    if arguments.step != "build":
        pack(list(TARGETS.values()) if arguments.tag else targets or LINUX)


def check_packing_tools() -> None:
    """Fails before an hour of compiling, not after it."""
    tools = {"dpkg-deb": "dpkg", "rpmbuild": "rpm", "readelf": "binutils"}
    tools |= {f"qemu-{t.machine}-static": "qemu-user-static" for t in LINUX if t.machine != os.uname().machine}
    missing = [package for tool, package in tools.items() if not shutil.which(tool)]
    if not (MUSL.notice and MUSL.notice.exists()):
        missing.append("musl")
    if missing:
        raise ReleaseError(f"packing needs these packages of Debian or Ubuntu: {' '.join(sorted(set(missing)))}")


def build(target: Target, profile: str | None) -> None:
    if target.system == "macos" and sys.platform != "darwin":
        raise ReleaseError(f"{target.name} links Apple's frameworks, so build it on macOS")
    cargo = "cargo" if target.system == "macos" else "cargo-zigbuild"
    if not shutil.which(cargo):
        raise ReleaseError(f"{cargo} is missing; run `pip install --requirement packaging/requirements.txt`")

    # Every server embeds the relays of both Linux targets.
    if shutil.which("rustup"):
        run("rustup", "--quiet", "target", "add", target.triple, *(linux.triple for linux in LINUX))

    for program, crate in CRATES.items():
        chosen = profile or ("small" if program == "netcheck" else "dist")
        strip = f'--config=target.{target.triple}.rustflags=["-Cstrip=symbols"]'
        options = ["--locked", f"--target={target.triple}", f"--profile={chosen}", strip]
        linking = ["--", "-Clink-arg=-pie"] if target.system == "linux" else []
        run(cargo, "rustc", *options, f"--package={crate}", f"--bin={program}", *linking)

        folder = "debug" if chosen in ("dev", "test") else chosen
        target.binary(program).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(TARGET_DIR / target.triple / folder / program, target.binary(program))
        check_binary(target, program)


def check_binary(target: Target, program: str) -> None:
    path = target.binary(program)
    if not path.exists():
        raise ReleaseError(f"{path} is missing; run `packaging/release.py build {target.name}`")

    binary = Program(path.read_bytes())
    if target.system == "linux" and not (binary.is_static() and binary.architecture() == target.machine):
        raise ReleaseError(f"{path} is not a static program for {target.machine}")
    if target.system == "linux" and not binary.is_position_independent():
        raise ReleaseError(f"{path} is not position-independent")
    if target.system == "macos" and not binary.content.startswith(MACH_O_ARM64):
        raise ReleaseError(f"{path} is not a program for macOS on arm64")

    # The build script leaves out a relay that it cannot compile, so that `cargo install` works with any toolchain.
    lacking = set(ARCHITECTURES.values()) - {relay.architecture() for relay in binary.relays()}
    if program == "knot" and lacking:
        triples = " ".join(f"{machine}-unknown-linux-musl" for machine in sorted(lacking))
        remedy = f"run `rustup target add {triples}`, delete {TARGET_DIR / target.triple}, and build again"
        raise ReleaseError(f"{path} lacks the port relay for {' and '.join(sorted(lacking))}; {remedy}")


def pack(targets: list[Target]) -> None:
    for target in targets:
        for program in CRATES:
            check_binary(target, program)
            # A CI service passes files between its machines without their modes.
            target.binary(program).chmod(0o755)

    os.environ.setdefault("SOURCE_DATE_EPOCH", run("git", "log", "-1", "--format=%ct").strip())
    with tempfile.TemporaryDirectory(dir=TARGET_DIR) as work:
        files = Path(work, "files")
        files.mkdir()
        images = {}
        for target in targets:
            for program in CRATES:
                if program == "knot" and target.system == "linux":
                    images[target] = write_packages(target, files)
                else:
                    write_archive(target, program, files)
        if images:
            write_image(images, files / f"knot-{VERSION}.oci.tar")

        sums = "".join(f"{sha256(file.read_bytes())}  {file.name}\n" for file in sorted(files.iterdir()))
        (files / "SHA256SUMS").write_text(sums)

        # Files of an earlier release must not be published with this one.
        out = TARGET_DIR / "release-files"
        shutil.rmtree(out, ignore_errors=True)
        files.rename(out)
    print(f"{sums}written to {out}")


def write_packages(target: Target, files: Path) -> Path:
    """Adds the archive, the packages and the SBOM of a Linux server. Returns its image."""
    # `packaging/test` and `packaging/drill` take this folder.
    folder = TARGET_DIR / "binaries" / target.name / "packages"
    shutil.rmtree(folder, ignore_errors=True)
    run("env", "-u", "VERSION", f"BINARY={target.binary('knot')}", f"OUT={folder}", "packaging/build")

    name = f"knot-{VERSION}-{target.name}"
    if not (folder / f"{name}.tar.gz").exists():
        raise ReleaseError(f"{target.binary('knot')} does not have the version {VERSION}; build it again")

    shutil.copy(folder / f"knot-{VERSION}.cdx.json", files / f"{name}.cdx.json")
    for suffix in ("deb", "rpm", "tar.gz", "docker.tar"):
        for file in folder.glob(f"*.{suffix}"):
            shutil.copy(file, files)
    return folder / f"{name}.oci.tar"


def write_archive(target: Target, program: str, files: Path) -> None:
    """Adds an archive that is laid out for /usr/local, and its SBOM."""
    name = f"{program}-{VERSION}-{target.name}"
    binary = target.binary(program)
    with tempfile.NamedTemporaryFile() as notices:
        sbom = run(
            sys.executable, "-B", "packaging/sbom.py", binary, VERSION, notices.name, CRATES[program], target.triple
        )
        documents = {"copyright": Path(notices.name).read_bytes()}
    (files / f"{name}.cdx.json").write_text(sbom)

    documents |= {file.name: file.read_bytes() for file in REPO.glob("LICENSE-*")}
    members = {f"{name}/share/doc/{CRATES[program]}/{file}": content for file, content in documents.items()}
    members[f"{name}/bin/{program}"] = binary.read_bytes()
    packed = gzip.compress(tar(members), int(os.environ.get("LEVEL", "9")), mtime=0)
    (files / f"{name}.tar.gz").write_bytes(packed)


def write_image(images: dict[Target, Path], output: Path) -> None:
    """Joins images under one tag, so that each machine pulls the one for its architecture."""
    layout: dict[str, bytes] = {}
    manifests: list[dict[str, Any]] = []
    for target, image in images.items():
        members = untar(image)
        layout |= {name: content for name, content in members.items() if name.startswith(("blobs/", "oci-layout"))}
        (manifest,) = json.loads(members["index.json"])["manifests"]
        names = manifest.pop("annotations")
        manifests.append(manifest | {"platform": {"os": "linux", "architecture": target.architecture}})

    index = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": manifests}).encode()
    layout[f"blobs/sha256/{sha256(index)}"] = index
    tagged = {"mediaType": OCI_INDEX, "digest": f"sha256:{sha256(index)}", "size": len(index), "annotations": names}
    layout["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [tagged]}).encode()
    output.write_bytes(tar(layout))


def tar(members: dict[str, bytes]) -> bytes:
    """The same members always give the same bytes. Those in a folder `bin` are executable."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in sorted(members.items()):
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mtime = int(os.environ["SOURCE_DATE_EPOCH"])
            entry.mode = 0o755 if Path(name).parent.name == "bin" else 0o644
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def untar(path: Path) -> dict[str, bytes]:
    with tarfile.open(path) as archive:
        return {entry.name: file.read() for entry in archive if (file := archive.extractfile(entry))}


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def run(*command: str | Path) -> str:
    """Runs a command in the repository, and returns its output. Its errors go to ours."""
    ended = subprocess.run(command, check=False, cwd=REPO, stdout=subprocess.PIPE, text=True)
    if ended.returncode != 0:
        raise ReleaseError(f"`{' '.join(map(str, command))}` has failed")
    return ended.stdout


if __name__ == "__main__":
    try:
        main()
    except ReleaseError as error:
        sys.exit(f"error: {error}")
