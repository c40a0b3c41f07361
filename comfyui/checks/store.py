# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Stores the outcomes and the proofs of all checks in one JSON file, and derives which PCs are excluded."""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import threading
from collections.abc import Callable, Container, Mapping
from typing import Any, Literal

import folder_paths

from ..comfy_internals.host.json_file import JsonFile
from ..scheduler.gpus import GPU, Identity
from . import state as checks_state

FILE = "distorch-checks.json"  # in ComfyUI's user directory
MAX_OUTCOMES = 256
MAX_PROOFS = 1024
MAX_PROOF_BYTES = 1 << 20  # of all together

Proof = tuple[str, str]  # See lookahead's StoredProofs.


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The result of one check. It holds no prompt, image or secret."""

    pc: Identity
    model: str  # the file's name, or the layer of the built-in check
    revision: str  # changes when the file is replaced; each source has its own form
    source: Literal["automatic", "built-in", "division", "workflow"]
    has_passed: bool  # False is only for an error that rounding does not explain
    error: float | None  # relative L2; None if the PC's result is not finite
    time: float  # seconds since 1970
    is_overridden: bool = False  # the user uses the PC although it has failed

    @property
    def key(self) -> tuple[Identity, str, str, str]:
        """A GPU has one outcome of the built-in check, so that another PC cannot fill the store."""
        subject = ("", "") if self.source == "built-in" else (self.model, self.revision)
        return self.pc, *subject, self.source

    @property
    def blames_gpu(self) -> bool:
        """A wrong divided step turns off only that division. The GPU's own check then tells whether it is faulty."""
        return not self.has_passed and self.source != "division"

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "pc": self.pc._asdict()}


class Store:
    """Any thread may use it. Each use reads the file if it has changed, because two ComfyUIs may share it."""

    def __init__(self, path: str) -> None:
        self._file = JsonFile(path, "the checks of the GPUs")
        self._lock = threading.RLock()
        self._outcomes: list[Outcome] = []
        self._proofs: list[Proof] = []  # the latest last
        self._stamp: tuple[int, ...] | None = None  # of the file that was read last

    def list_outcomes(self, pc: Identity | None = None) -> list[Outcome]:
        """Returns the outcomes of one PC or of all, the oldest first."""
        with self._lock:
            self._refresh()
            return [outcome for outcome in self._outcomes if pc in (None, outcome.pc)]

    def list_proofs(self) -> list[Proof]:
        with self._lock:
            self._refresh()
            return self._proofs

    def change_proofs(self, change: Callable[[list[Proof]], list[Proof]]) -> None:
        """A full store evicts the oldest proofs."""
        with self._lock:
            proofs = change(self.list_proofs())[-MAX_PROOFS:]
            while len(json.dumps(proofs)) > MAX_PROOF_BYTES:
                proofs = proofs[1 + len(proofs) // 8 :]
            self._proofs = proofs
            self._write(self._outcomes)

    def list_for_gpu(self, gpu: GPU) -> list[Outcome]:
        """Also returns the failures of its whole PC, because earlier releases stored none for single GPUs."""
        own = gpu.identity
        failures = (outcome for outcome in self.list_outcomes() if outcome.blames_gpu)
        return [
            *self.list_outcomes(own),
            *(each for each in failures if each.pc.includes(own)),
        ]

    def is_excluded(self, gpu: GPU) -> bool:
        """Returns whether a GPU has a failure that the user has not overridden."""
        return any(outcome.blames_gpu and not outcome.is_overridden for outcome in self.list_for_gpu(gpu))

    def record(self, outcome: Outcome) -> None:
        """Replaces the outcome with the same key, and keeps its override. A full store evicts the oldest pass first."""
        with self._lock:
            known = self.list_outcomes()
            is_overridden = not outcome.has_passed and any(o.is_overridden and o.key == outcome.key for o in known)
            kept = [o for o in known if o.key != outcome.key]
            if len(kept) >= MAX_OUTCOMES:
                kept.remove(next((o for o in kept if o.has_passed), kept[0]))
            self._write([*kept, dataclasses.replace(outcome, is_overridden=is_overridden)])

    def override(self, pc: Identity, is_overridden: bool) -> None:
        """Sets whether a PC is used in spite of its failures so far."""
        with self._lock:
            known = self.list_outcomes()
            self._write(
                [
                    dataclasses.replace(o, is_overridden=is_overridden) if o.pc == pc and o.blames_gpu else o
                    for o in known
                ]
            )

    def forget_failures(self, pc: Identity) -> None:
        """Also forgets the other check's pass with the same file, and the built-in check's.

        Those would make the PC seem checked.
        """
        with self._lock:
            own = self.list_outcomes(pc)
            failed = {o.model for o in own if not o.has_passed}
            outdated = [o for o in own if o.model in failed or o.source == "built-in"]
            self._write([o for o in self.list_outcomes() if o not in outdated])

    def forget_passes(self, pc: Identity, model: str) -> None:
        """Makes a GPU's checks with a model due again."""
        with self._lock:
            self._write([o for o in self.list_outcomes() if not (o.has_passed and (o.pc, o.model) == (pc, model))])

    def _read_stamp(self) -> tuple[int, ...]:
        try:
            status = os.stat(self._file.path)
        except OSError:
            return ()
        return status.st_mtime_ns, status.st_size, status.st_ino

    def _refresh(self) -> None:
        """A damaged file leaves the known content as it is."""
        if (stamp := self._read_stamp()) != self._stamp:
            self._stamp = stamp
            if (found := self._file.read(_parse_file)) is not None or not stamp:
                self._outcomes, self._proofs = found or ([], [])

    def _write(self, outcomes: list[Outcome]) -> None:
        self._outcomes = outcomes
        if self._file.write({"outcomes": [outcome.to_json() for outcome in outcomes], "proofs": self._proofs}):
            self._stamp = self._read_stamp()


class StoredProofs:
    """Implements lookahead's interface of that name."""

    def list_keys(self, pair: str) -> frozenset[str]:
        return frozenset(key for known, key in open_store().list_proofs() if known == pair)

    def add(self, pair: str, key: str) -> None:
        open_store().change_proofs(lambda proofs: [*proofs, (pair, key)])

    def remove(self, pairs: Container[str], keys: Container[str]) -> None:
        open_store().change_proofs(lambda proofs: [(a, b) for a, b in proofs if a not in pairs or b not in keys])


def _parse_file(content: Mapping[str, Any]) -> tuple[list[Outcome], list[Proof]]:
    proofs = [(str(pair), str(key)) for pair, key in content.get("proofs", ())]
    return [_parse(entry) for entry in content.get("outcomes", ())], proofs


def _parse(entry: Mapping[str, Any]) -> Outcome:
    """Ignores the fields of later releases."""
    return Outcome(
        pc=Identity(*(str(entry["pc"][name]) for name in Identity._fields)),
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
    return checks_state.stores.open(os.path.join(folder_paths.get_user_directory(), FILE))


class Stores:
    """Keeps one Store for each path, because ComfyUI's user directory can change after the start."""

    def __init__(self) -> None:
        self.open = functools.cache(Store)
