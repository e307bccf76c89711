"""Prints the rustdoc JSON of a library, with all that it re-exports from the other crates in a folder.

    python3 .ci/reexports.py FOLDER LIBRARY

cargo-semver-checks stops at a re-export from another crate, and would report a moved item as missing. This script
copies the items of such crates into the library, as if they were defined there.
"""

import gc
import json
import sys
from pathlib import Path
from typing import Any

Object = dict[str, Any]

# The crate id by which a description refers to its own crate.
OWN_CRATE = 0


def main(folder: Path, name: str) -> None:
    library = json.loads((folder / f"{name}.json").read_bytes())
    not_copied = {path.stem for path in folder.glob("*.json")} - {name}

    # A copied crate can re-export from further crates.
    while wanted := [crate for crate in reexported_crates(library) if crate in not_copied]:
        not_copied.remove(wanted[0])
        copy_items(json.loads((folder / f"{wanted[0]}.json").read_bytes()), library)
        link_reexports(library)

    print(json.dumps(library))


def reexports(library: Object) -> list[Object]:
    """The `use` items whose target rustdoc has described."""
    uses = (item for item in library["index"].values() if "use" in item["inner"])
    return [item for item in uses if str(item["inner"]["use"]["id"]) in library["paths"]]


def target_of(reexport: Object, library: Object) -> Object:
    target: Object = library["paths"][str(reexport["inner"]["use"]["id"])]
    return target


def reexported_crates(library: Object) -> list[str]:
    """The names of the crates into which public re-exports lead."""
    ids = {target_of(item, library)["crate_id"] for item in reexports(library) if item["visibility"] == "public"}
    return [library["external_crates"][str(crate)]["name"] for crate in sorted(ids - {OWN_CRATE})]


def copy_items(source: Object, library: Object) -> None:
    """Moves the items of `source` into `library`, under ids that are still free there."""
    tables = ("index", "paths", "external_crates")
    offset = 1 + max(int(key) for table in tables for key in library[table])

    # Blanket impls are most of the file, and follow from the other impls.
    source["index"] = {key: item for key, item in source["index"].items() if not is_blanket_impl(item)}
    for item in source["index"].values():
        # Every number in these fields is the id of an item.
        for field in ("id", "links", "visibility", "inner"):
            item[field] = add_to_numbers(item[field], offset)

    for entry in (*source["index"].values(), *source["paths"].values()):
        if entry["crate_id"] != OWN_CRATE:
            entry["crate_id"] += offset

    for table in tables:
        for key, entry in source[table].items():
            library[table][str(int(key) + offset)] = entry


def is_blanket_impl(item: Object) -> bool:
    return "impl" in item["inner"] and item["inner"]["impl"]["blanket_impl"] is not None


def add_to_numbers(value: Any, offset: int) -> Any:
    if isinstance(value, dict):
        return {key: add_to_numbers(field, offset) for key, field in value.items()}
    if isinstance(value, list):
        return [add_to_numbers(element, offset) for element in value]
    if isinstance(value, int) and not isinstance(value, bool):
        return value + offset
    return value


def link_reexports(library: Object) -> None:
    """Points each re-export at the copied definition, which has the same kind and path."""
    own_ids = {
        (entry["kind"], *entry["path"]): int(key)
        for key, entry in library["paths"].items()
        if entry["crate_id"] == OWN_CRATE
    }

    for item in reexports(library):
        target = target_of(item, library)
        use = item["inner"]["use"]
        use["id"] = own_ids.get((target["kind"], *target["path"]), use["id"])


if __name__ == "__main__":
    # The descriptions have millions of objects and no cycles, so collections would only cost time.
    gc.disable()
    main(Path(sys.argv[1]), sys.argv[2])
