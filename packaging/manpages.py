"""Converts each command's help to a man page: manpages.py BINARY VERSION FOLDER [EMULATOR]"""

import gzip
import re
import subprocess
import sys
from pathlib import Path

binary, version, folder, *emulator = sys.argv[1:]


def escape(text):
    return r"\&" + text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq").replace("`", r"\(ga")


def write_page(words):
    # Help shows the values of variables, so the environment is replaced.
    text = subprocess.check_output([*emulator, binary, *words, "-h"], env={"COLUMNS": "1000"}, text=True)
    summary, *lines = text.splitlines()
    name = "-".join(["knot", *words])
    page = [f'.TH {name.upper()} 1 "" "knot {version}"', ".nh", ".ad l", ".SH NAME", rf"{name} \- {escape(summary)}"]
    related, section = ["knot"] if words else [], ""
    for line in lines:
        if line.startswith("Usage: "):
            page += [".SH SYNOPSIS", escape(line.removeprefix("Usage: "))]
        elif re.fullmatch(r"[A-Z][A-Za-z ]{1,20}:", line):
            section = line[:-1]
            page += [f".SH {section.upper()}", ".nf" if section.isupper() else ".fi"]
        elif section.isupper():
            page.append(escape(line))
        elif entry := re.fullmatch(r" {2,6}(\S.*?)(?: {2,}(.*))?", line):
            term, meaning = entry.groups("")
            page += [".TP", rf"\fB{escape(term)}\fR", escape(meaning)]
            if section == "Commands" and term != "help":
                related.append(write_page([*words, term]))
        elif line.strip():
            page.append(escape(line.strip()))
    page += [".SH SEE ALSO", ".fi", ", ".join(rf"\fB{escape(other)}\fR(1)" for other in related), ""]
    Path(folder, f"{name}.1.gz").write_bytes(gzip.compress("\n".join(page).encode(), mtime=0))
    return name


write_page([])
