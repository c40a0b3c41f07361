# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the table's names from ComfyUI's source, and writes the table as stubs for mypy. It runs no ComfyUI code.

    python comfyui/tests/signatures.py record CHECKOUT...
    python comfyui/tests/signatures.py stubs FOLDER
"""

import argparse
import collections
import importlib
import json
import pathlib
import sys
import types

HERE = pathlib.Path(__file__).resolve().parent
RECORDED = HERE / "testdata" / "signatures.json"
LIBRARIES = ("torch", "safetensors", "comfy_kitchen", "comfy_aimdo")


def load(name):
    """Imports a module of comfyui/comfy_internals/boundary without the pack, which needs PyTorch and ComfyUI."""
    sys.modules.setdefault("bare_boundary", types.ModuleType("bare_boundary")).__path__ = [
        str(HERE.parent / "comfy_internals" / "boundary")
    ]
    return importlib.import_module(f"bare_boundary.{name}")


rows = load("entry")
source = load("source")
ENTRIES = [entry for entry in load("table").ENTRIES if entry.package not in LIBRARIES]


def read_checkout(checkout):
    """Returns a checkout's version, and the signatures of the table's names."""
    version = (checkout / "comfyui_version.py").read_text(encoding="utf-8").split('"')[1]
    found = {}
    for entry in sorted(ENTRIES, key=lambda entry: entry.module):  # Only the latest syntax tree is cached.
        file = checkout / f"{entry.module.replace('.', '/')}.py"
        found[entry.name] = source.find_signature(entry, file.read_text(encoding="utf-8")) if file.exists() else None
    return version, found


def list_mismatches(version, found):
    expected = [entry for entry in ENTRIES if entry.is_expected(rows.parse_version(version))]
    return [mismatch for entry in expected if (mismatch := entry.compare(found.get(entry.name)))]


def record(checkouts):
    recorded = json.loads(RECORDED.read_text(encoding="utf-8"))
    recorded.update(map(read_checkout, checkouts))
    RECORDED.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n", encoding="utf-8")
    return [f"{version}: {text}" for version, found in recorded.items() for text in list_mismatches(version, found)]


def format_stub(entry):
    name = entry.path[-1]
    if not entry.signature:
        return f"{name}: Any"
    declared = rows.list_parameters(entry.signature)
    parameters = ["self"] * (len(entry.path) - 1)
    parameters += [
        "*args: Any" if p == "..." else f"{p.rstrip('=')}: Any" + " = ..." * p.endswith("=") for p in declared
    ]
    parameters += ["**kwargs: Any"] * ("..." in declared)
    result = "None" if name == "__init__" else "Any"
    return f"{entry.signature.partition('(')[0]}def {name}({', '.join(parameters)}) -> {result}: ..."


def write_stubs(folder):
    modules = collections.defaultdict(lambda: collections.defaultdict(dict))  # lines by module, class and name
    for entry in ENTRIES:
        if len(entry.path) > 1 or not entry.is_attribute:
            modules[entry.module][entry.path[:-1]].setdefault(entry.name, format_stub(entry))
    for stale in folder.rglob("*.pyi"):
        stale.unlink()
    for module, scopes in modules.items():
        lines = ["from typing import Any", *scopes.pop((), {}).values()]
        for (name,), members in scopes.items():
            members.setdefault(
                f"{module}.{name}.__init__", "def __init__(self, *args: Any, **kwargs: Any) -> None: ..."
            )
            lines += [f"class {name}:", *(f"    {line}" for line in members.values())]
        file = pathlib.Path(*module.split(".")).with_suffix(".pyi")
        (folder / file.parent).mkdir(parents=True, exist_ok=True)
        (folder / file).write_text("\n".join(lines) + "\n", encoding="utf-8")
        for package in list(file.parents)[:-1]:
            (folder / package / "__init__.pyi").touch()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=("record", "stubs"))
    parser.add_argument("folders", nargs="+", type=pathlib.Path)
    a = parser.parse_args()
    if a.command == "stubs":
        return write_stubs(a.folders[0])
    for folder in a.folders:
        if not (folder / "comfyui_version.py").exists():
            parser.error(f"{folder} has no comfyui_version.py: name a checkout of ComfyUI")
    return "\n".join(record(a.folders)) or None


if __name__ == "__main__":
    sys.exit(main())
