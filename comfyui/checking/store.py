# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Stores the outcomes of checks in one JSON file, and derives from them which PCs are excluded."""

from __future__ import annotations

import dataclasses
import functools
import json
import logging
import os
import threading
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

import folder_paths

from ..host import private_file
from . import state as checking_state

log = logging.getLogger("distorch")

FILE = "distorch-checks.json"  # in ComfyUI's user directory
MAX_OUTCOMES = 256


class PC(NamedTuple):
    """A PC with its current hardware and software. An outcome applies only while all fields stay equal."""

    name: str
    device: str
    driver: str  # empty if the agent reports none
    version: str  # of distorch, followed by the numerics classes, which include PyTorch's version


def identify_pc(node: Mapping[str, Any]) -> PC:
    """Returns the identity of an entry of /v1/nodes."""
    listed = [device for device in node.get("devices") or [] if not device.get("lost")]
    devices = [device for device in listed if device.get("kind") != "cpu"] or listed
    models = sorted(f"{device.get('model', '')} {device.get('uuid', '')}".strip() for device in devices)
    drivers = sorted({device["driver"] for device in devices if device.get("driver")})
    classes = sorted({name for device in devices for name in device.get("class") or []})
    return PC(node["name"], ", ".join(models), ", ".join(drivers), " ".join([node.get("version", ""), *classes]).strip())


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The result of one check. It holds no prompt, image or secret."""

    pc: PC
    model: str  # the file's name
    revision: str  # changes when the file is replaced; each source has its own form
    source: Literal["automatic", "workflow"]
    has_passed: bool  # False excludes the PC, so it is only for a gross or non-finite error
    error: float | None  # relative L2; None if the PC's result is not finite
    time: float  # seconds since 1970
    is_overridden: bool = False  # the user uses the PC although it has failed

    @property
    def key(self) -> tuple[PC, str, str, str]:
        return self.pc, self.model, self.revision, self.source

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "pc": self.pc._asdict()}


class Store:
    """Any thread may use it. Each use reads the file if it has changed, because two ComfyUIs may share it."""

    def __init__(self, path: str) -> None:
        self._path, self._lock = path, threading.RLock()
        self._outcomes: list[Outcome] = []
        self._stamp: tuple[int, int, int] | None = None  # of the file that was read last

    def list_outcomes(self, pc: PC | None = None) -> list[Outcome]:
        """Returns the outcomes of one PC or of all, the oldest first."""
        with self._lock:
            if (stamp := self._read_stamp()) != self._stamp:
                self._stamp, self._outcomes = stamp, self._read() if stamp else []
            return [outcome for outcome in self._outcomes if pc in (None, outcome.pc)]

    def find_exclusion(self, pc: PC) -> Outcome | None:
        """Returns a failure that the user has not overridden, or None if the PC may be used."""
        return next((o for o in self.list_outcomes(pc) if not o.has_passed and not o.is_overridden), None)

    def record(self, outcome: Outcome) -> None:
        """Replaces the outcome with the same key, and keeps its override. A full store evicts the oldest pass first."""
        with self._lock:
            known = self.list_outcomes()
            is_overridden = not outcome.has_passed and any(o.is_overridden and o.key == outcome.key for o in known)
            kept = [o for o in known if o.key != outcome.key]
            if len(kept) >= MAX_OUTCOMES:
                kept.remove(next((o for o in kept if o.has_passed), kept[0]))
            self._write([*kept, dataclasses.replace(outcome, is_overridden=is_overridden)])

    def override(self, pc: PC, is_overridden: bool) -> None:
        """Sets whether a PC is used in spite of its failures so far."""
        with self._lock:
            known = self.list_outcomes()
            self._write([dataclasses.replace(o, is_overridden=is_overridden) if o.pc == pc and not o.has_passed else o for o in known])

    def forget_failures(self, pc: PC) -> None:
        """Also forgets the other check's pass with the same file, which would make the PC seem checked."""
        with self._lock:
            failed = {o.model for o in self.list_outcomes(pc) if not o.has_passed}
            self._write([o for o in self.list_outcomes() if o.pc != pc or o.model not in failed])

    def _read_stamp(self) -> tuple[int, int, int] | None:
        try:
            status = os.stat(self._path)
        except OSError:
            return None
        return status.st_mtime_ns, status.st_size, status.st_ino

    def _read(self) -> list[Outcome]:
        try:
            with open(self._path, encoding="utf-8") as file:
                return [_parse(entry) for entry in json.load(file)["outcomes"]]
        except (OSError, KeyError, TypeError, ValueError) as e:
            log.warning("distorch: cannot read %s (%r); the next check replaces it", self._path, e)
            return self._outcomes

    def _write(self, outcomes: list[Outcome]) -> None:
        self._outcomes = outcomes
        try:
            private_file.write(self._path, json.dumps({"outcomes": [outcome.to_json() for outcome in outcomes]}, indent=1))
            self._stamp = self._read_stamp()
        except OSError as e:
            log.warning("distorch: cannot write %s (%s), so the checks last until ComfyUI ends; make its folder writable", self._path, e)


def _parse(entry: Mapping[str, Any]) -> Outcome:
    """Ignores the fields of later releases."""
    return Outcome(
        pc=PC(*(str(entry["pc"][name]) for name in PC._fields)),
        model=str(entry["model"]),
        revision=str(entry["revision"]),
        source=entry["source"],
        has_passed=bool(entry["has_passed"]),
        error=None if entry["error"] is None else float(entry["error"]),
        time=float(entry["time"]),
        is_overridden=bool(entry["is_overridden"]),
    )


def open_store() -> Store:
    """Returns the store in ComfyUI's user directory."""
    return checking_state.stores.open(os.path.join(folder_paths.get_user_directory(), FILE))


class Stores:
    """Keeps one Store for each path, because ComfyUI's user directory can change after the start."""

    def __init__(self) -> None:
        self.open = functools.cache(Store)
