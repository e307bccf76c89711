"""Finds what a binary holds beside its crates: Rust's library, a static C library, and the port relays.

The facts come from the binary's bytes, because the machine that packs it need not be the one that has compiled it.
"""

import re
import struct
from dataclasses import dataclass
from pathlib import Path

ELF = b"\x7fELF\x02\x01\x01"
ELF_HEADER_BYTES = 64
# The values of `e_machine`.
ARCHITECTURES = {62: "x86_64", 183: "aarch64"}
ET_DYN = 3
PT_INTERP = 3
# A 64-bit Mach-O file for arm64 begins with these bytes.
MACH_O_ARM64 = bytes.fromhex("cffaedfe0c000001")
# `GREETING` in server/spaces/relay/frame.rs.
RELAY_GREETING = b"knot-relay\n"


@dataclass(frozen=True)
class Library:
    """Code that the toolchain links in. `notice` is the file in which Debian keeps its licence."""

    name: str
    licence: str
    notice: Path | None = None
    version: str | None = None

    def licence_text(self) -> str:
        if self.notice and self.notice.exists():
            return self.notice.read_text()
        return f"Copyright the contributors to {self.name}. Licensed under {self.licence}.\n"


MUSL = Library("musl", "MIT", Path("/usr/share/doc/musl/copyright"))
ZIG = Library("zig-libc", "MIT")
LIBUNWIND = Library("llvm-libunwind", "Apache-2.0 WITH LLVM-exception", Path("/usr/share/common-licenses/Apache-2.0"))
GLIBC = Library("glibc", "LGPL-2.1-or-later", Path("/usr/share/doc/libc6/copyright"))
LIBGCC = Library("libgcc", "GPL-3.0-or-later WITH GCC-exception-3.1", Path("/usr/share/doc/libgcc-s1/copyright"))


@dataclass(frozen=True)
class Program:
    content: bytes

    def architecture(self) -> str | None:
        """`None` unless this is a Linux program for an architecture that knot supports."""
        if not self.content.startswith(ELF) or len(self.content) < ELF_HEADER_BYTES:
            return None
        return ARCHITECTURES.get(self.field("H", 0x12))

    def is_static(self) -> bool:
        """Whether this is a Linux program that names no dynamic loader."""
        if self.architecture() is None:
            return False
        start, size, count = self.field("Q", 0x20), self.field("H", 0x36), self.field("H", 0x38)
        if start + size * count > len(self.content):
            return False
        return all(self.field("I", start + size * index) != PT_INTERP for index in range(count))

    def is_position_independent(self) -> bool:
        """Whether Linux loads this program at a random address."""
        return self.field("H", 0x10) == ET_DYN

    def relays(self) -> list["Program"]:
        found = []
        for header in re.finditer(re.escape(ELF), self.content):
            rest = Program(self.content[header.start() :])
            if header.start() == 0 or rest.architecture() is None:
                continue

            # The table of sections ends the file.
            length = rest.field("Q", 0x28) + rest.field("H", 0x3A) * rest.field("H", 0x3C)
            if length <= len(rest.content) and RELAY_GREETING in rest.content[:length]:
                found.append(Program(rest.content[:length]))
        return found

    def libraries(self) -> list[Library]:
        """The libraries of the program itself. Its relays have their own."""
        own = self.content
        for relay in self.relays():
            own = own.replace(relay.content, b"")

        # The compiler names itself in a comment section, which only Linux programs have.
        compiler = re.search(rb"rustc version (\d+\.\d+\.\d+)", own)
        version = compiler[1].decode() if compiler else None
        rust = Library("rust-std", "MIT OR Apache-2.0", Path("/usr/share/common-licenses/Apache-2.0"), version)
        if not self.is_static():
            return [rust]
        if b"GLIBC_TUNABLES" in own:
            return [rust, GLIBC, LIBGCC]
        # zig compiles its own musl with Clang, and replaces some of its functions. Rust's own has no trace of Clang.
        return [rust, MUSL, LIBUNWIND, ZIG] if b"clang version" in own else [rust, MUSL, LIBUNWIND]

    def field(self, kind: str, offset: int) -> int:
        return int(struct.unpack_from(f"<{kind}", self.content, offset)[0])
