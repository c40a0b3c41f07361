# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds where this ComfyUI's node packs came from, so that another PC can download the same ones. It needs no git."""

from __future__ import annotations

import itertools
import pathlib
import re
from collections.abc import Iterator
from typing import Any

import nodes

from ...comfy_internals.host import versions
from ...node_outputs.outputs import replaced_code
from . import catalog, sources

# These keep the report below the coordinator's limit.
MAX_PACKS = 256
MAX_CHARACTERS = 200
MAX_SUBMODULES = 17  # One more than the other PC accepts, so that it can name the cause.
REGISTRY_FILE = ".tracking"  # ComfyUI-Manager writes it into a pack from the Registry.
# It matches an https or ssh remote. It captures no user name or password, because other PCs see the result.
REMOTE = re.compile(
    r"(?:https://(?:[^/]*@)?(?P<web>[\w.:-]+)/|(?:ssh://)?git@(?P<ssh>[\w.-]+)[:/])(?P<path>[\w./-]+?)(?:\.git)?/?"
)


def describe_comfyui() -> dict[str, Any]:
    """Returns the field comfyui of PUT /v1/client/machine, for which it reads the packs' code.

    It lists the packs that a job can need: those that have nodes, or have replaced a function.
    """
    needed = {catalog.find_class_pack(cls) for cls in list(nodes.NODE_CLASS_MAPPINGS.values())}
    replaced = replaced_code.ReplacedCode().describe().items()
    needed.update(value.partition(" ")[2] for label, value in replaced if replaced_code.is_function(label))
    needed.discard(catalog.name_pack(catalog.find_pack(__file__)))
    paths = [path for path in catalog.list_packs() if catalog.name_pack(path) in needed]
    return {"version": versions.read_running(), "packs": [describe_pack(path) for path in paths[:MAX_PACKS]]}


def describe_pack(path: str) -> dict[str, Any]:
    """Returns a pack's name, source, revision, digest and any submodules. An unknown origin leaves only the name."""
    folder = pathlib.Path(path)
    submodules = []
    try:
        source, revision = _read_registry(folder) if (folder / REGISTRY_FILE).exists() else _read_git(folder / ".git")
        digest = sources.digest_pack(path) if source else ""
        if source.startswith("https://"):
            submodules = list(itertools.islice(_find_submodules(folder, ""), MAX_SUBMODULES))
    except OSError:
        source = revision = digest = ""
    found = {"name": catalog.name_pack(path), "source": source, "revision": revision, "digest": digest}
    return {**_shorten(found), **({"submodules": submodules} if submodules else {})}


def _shorten(fields: dict[str, str]) -> dict[str, str]:
    return {key: text[:MAX_CHARACTERS] for key, text in fields.items()}


def _find_submodules(folder: pathlib.Path, prefix: str) -> Iterator[dict[str, str]]:
    """Yields the submodules that are checked out, including nested ones. Their paths begin with prefix."""
    if not (folder / ".gitmodules").is_file():
        return
    for path in re.findall(r"""^\s*path\s*=\s*"?([^\r\n"]*[^\s"])""", _read(folder / ".gitmodules"), re.MULTILINE):
        git = folder / path / ".git"
        if not git.exists():
            continue
        if git.is_file():
            git = git.parent / _read(git).removeprefix("gitdir: ")
        source, revision = _read_git(git)
        yield _shorten({"path": prefix + path, "source": source, "revision": revision})
        yield from _find_submodules(folder / path, f"{prefix}{path}/")


def _read_registry(folder: pathlib.Path) -> tuple[str, str]:
    """Returns the id and the version. Python 3.10 has no parser for TOML."""
    text = _read(folder / "pyproject.toml")
    return _find_value(text, "project", "name").lower(), _find_value(text, "project", "version")


def _read_git(git: pathlib.Path) -> tuple[str, str]:
    """Returns the https address of the remote origin, and the commit."""
    remote = REMOTE.fullmatch(_find_value(_read(git / "config"), 'remote "origin"', "url"))
    if remote is None:
        return "", ""
    commit = _read(git / "HEAD")
    if (branch := commit.removeprefix("ref: ")) != commit:
        commit = _read(git / branch) if (git / branch).exists() else _find_packed(git, branch)
    return f"https://{remote['web'] or remote['ssh']}/{remote['path']}", commit


def _find_packed(git: pathlib.Path, branch: str) -> str:
    rows = (line.partition(" ") for line in _read(git / "packed-refs").splitlines())
    return next((commit for commit, _, name in rows if name == branch), "")


def _find_value(text: str, section: str, key: str) -> str:
    """Returns a one-word value of a TOML or git configuration, or ""."""
    body = re.split(r"^\[", text.partition(f"[{section}]")[2], maxsplit=1, flags=re.MULTILINE)[0]
    found = re.search(rf"""^\s*{key}\s*=\s*["']?([^\s"']+)""", body, re.MULTILINE)
    return found[1] if found else ""


def _read(path: pathlib.Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace").strip()
