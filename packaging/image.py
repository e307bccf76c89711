"""Writes the image to NAME.oci.tar and NAME.docker.tar: image.py TREE VERSION ARCH LEVEL NAME"""

import gzip
import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import time
from pathlib import Path

from embedded import Program

tree, version, arch, level, output = sys.argv[1:]
USER = 65532
SECOND_NS = 10**9
EPOCH = int(os.environ["SOURCE_DATE_EPOCH"])
# Mode and owner.
WRITABLE = {"var/lib/knot": (0o700, USER), "tmp": (0o1777, 0)}


def archive(files):
    """A content of None makes a folder."""
    folders = {str(parent): None for name in files for parent in Path(name).parents if parent.name}
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in sorted((folders | files).items()):
            entry = tarfile.TarInfo(name)
            entry.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            mode = 0o755 if content is None or content.startswith(b"\x7fELF") else 0o644
            entry.mode, entry.uid = WRITABLE.get(name, (mode, 0))
            entry.gid, entry.mtime, entry.size = entry.uid, EPOCH, len(content or b"")
            tar.addfile(entry, io.BytesIO(content or b""))
    return buffer.getvalue()


def root_files():
    files = {name: Path(tree, name).read_bytes() for name in ["usr/bin/knot", "usr/share/doc/knot-server/copyright"]}
    packages = ["ca-certificates"]
    if not Program(files["usr/bin/knot"]).is_static():
        packages += ["libc6", "libgcc-s1"]
        for library in re.findall(r"/(\S+) \(0x", subprocess.check_output(["ldd", f"{tree}/usr/bin/knot"], text=True)):
            files[library] = Path("/", library).read_bytes()
    # The build machine's own bundle may contain private authorities.
    authorities = sorted(Path("/usr/share/ca-certificates/mozilla").glob("*.crt"))
    if not authorities:
        sys.exit("the image needs Debian's or Ubuntu's package ca-certificates")
    files["etc/ssl/certs/ca-certificates.crt"] = b"\n".join(file.read_bytes() for file in authorities)
    # Vulnerability scanners read these, as in distroless images.
    files["etc/os-release"] = Path("/etc/os-release").read_bytes()
    for package in packages:
        files[f"var/lib/dpkg/status.d/{package}"] = subprocess.check_output(["dpkg-query", "--status", package])
        files[f"usr/share/doc/{package}/copyright"] = Path("/usr/share/doc", package, "copyright").read_bytes()
    files["etc/passwd"] = f"knot:x:{USER}:{USER}::/var/lib/knot:/usr/sbin/nologin\n".encode()
    files["etc/group"] = f"knot:x:{USER}:\n".encode()
    files["etc/nsswitch.conf"] = b"hosts: files dns\n"
    files["etc/knot/knot.toml"] = b'[server]\nlisten = "0.0.0.0:3000"\n'
    return files | dict.fromkeys(WRITABLE)


def encode(value):
    return json.dumps(value).encode()


def digest(content):
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def path_of(descriptor):
    return "blobs/" + descriptor["digest"].replace(":", "/")


def add_blob(kind, content):
    descriptor = {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest(content), "size": len(content)}
    layout[path_of(descriptor)] = content
    return descriptor


root = archive(root_files())
settings = {
    "architecture": arch,
    "os": "linux",
    "created": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(EPOCH)),
    "rootfs": {"type": "layers", "diff_ids": [digest(root)]},
    "history": [{"created_by": "packaging/build"}],
    "config": {
        "User": f"{USER}:{USER}",
        "Entrypoint": ["/usr/bin/knot"],
        "Cmd": ["server"],
        "Env": ["PATH=/usr/bin", "KNOT_DATA_DIR=/var/lib/knot"],
        "WorkingDir": "/var/lib/knot",
        "Volumes": {"/var/lib/knot": {}},
        "ExposedPorts": {"3000/tcp": {}, "3100/tcp": {}, "3100/udp": {}},
        "Healthcheck": {
            "Test": ["CMD", "/usr/bin/knot", "wait", "--timeout", "3s"],
            "Interval": 10 * SECOND_NS,
            "StartPeriod": 300 * SECOND_NS,
        },
        "Labels": {"org.opencontainers.image.title": "knot", "org.opencontainers.image.version": version},
    },
}
tag = f"localhost/knot:{version}"
layout = {"oci-layout": encode({"imageLayoutVersion": "1.0.0"})}
layer = add_blob("layer.v1.tar+gzip", gzip.compress(root, int(level), mtime=0))
config = add_blob("config.v1+json", encode(settings))
manifest = add_blob("manifest.v1+json", encode({"schemaVersion": 2, "config": config, "layers": [layer]}))
manifest["annotations"] = {"io.containerd.image.name": tag, "org.opencontainers.image.ref.name": version}
layout["index.json"] = encode({"schemaVersion": 2, "manifests": [manifest]})
# `docker load` reads this file.
layout["manifest.json"] = encode([{"Config": path_of(config), "RepoTags": [tag], "Layers": [path_of(layer)]}])
Path(f"{output}.oci.tar").write_bytes(archive(layout))
# `podman load` prefers the OCI layout, and ignores the health check of an OCI image.
docker = {name: layout[name] for name in ["manifest.json", path_of(config), path_of(layer)]}
Path(f"{output}.docker.tar").write_bytes(archive(docker))
