# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which jobs a guest with another version of ComfyUI gets, and which of their results count."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ...node_outputs.outputs.replaced_code import MAX_NAME_CHARACTERS
from ...prompts import graph
from ...scheduler import events
from ...scheduler.retries.proofs import GuestVersion, omit_numbers
from ...scheduler.workers.job import Job, Purpose
from ..checks import StoredProofs
from ..planning import sources, version_keys
from ..planning.functions import Executed
from ..protocol import guest
from ..protocol.messages import JobFailure, Sources
from . import repeats
from .repeats import refuse

log = logging.getLogger("distorch")

NUMBER = re.compile(r"[0-9A-Za-z.+-]{1,32}")
WITHOUT_RESULTS = (Purpose.CHECK, Purpose.PRELOAD)  # No prompt uses theirs.
LINES_SUFFIX = " lines"  # It marks a pair whose keys list proven lines.
REFUSALS_SUFFIX = " refusals"  # It marks a pair whose keys each have a workflow, unproven lines and their function.
PROOF_FORMAT = 2  # It is part of each pair, so a stored proof that has followed other rules is repeated.

Differing = Mapping[str, list[Executed]]  # By node: the executed functions that are not as in this ComfyUI.


class GuestVersions:
    """Any thread may use it."""

    def __init__(self, post: Callable[[events.Event], object], store: StoredProofs) -> None:
        self._post = post
        self._store = store
        self._differs: dict[str, bool] = {}  # By GPU, as of its guest's latest job.

    def differs(self, gpu: str) -> bool:
        return self._differs.get(gpu, False)

    def admits(self, job: Job, own: Sources, other: Sources) -> bool:
        """Returns whether a job may run although the two ComfyUIs differ. It reports the guest's version."""
        version = self._report(job.gpu, own, other)
        if version is None:
            return False
        if not _needs_proof(job):
            return True
        if job.purpose is Purpose.ROWS:  # The key of a shared sampling covers ComfyUI's version.
            return False
        # The plan's key may be outdated, because a file may be new.
        return version.has_proven(version_keys.make_key(job.own_plan), job.has_equal_gpu)

    def find_unproven(self, job: Job, differing: Differing, own: Sources, other: Sources) -> JobFailure | None:
        """Returns why a job's results are void, if it has run other code in a way that no repeat has."""
        if not _needs_proof(job) or not any(differing.values()):
            return None
        has_same_numbers = self._load(own, other).has_proven_key(job.plan.version_key, job.has_equal_gpu)
        suspects = [] if has_same_numbers else _list_numbered(job, differing)
        proven = self._list_lines(own, other, job.has_equal_gpu)
        for node, listed in differing.items():
            unproven = [each for each in listed if not _name_lines([each]) <= proven]
            suspects += unproven
            if unproven and not job.has_equal_gpu and node in job.own_plan.samplers:
                self._keep_refusal(job, unproven[-1], own, other)
        return refuse(_explain_unproven(_name_function(suspects[-1]), other)) if suspects else None

    def revoke(self, job: Job, own: Sources, other: Sources) -> None:
        """Makes a guest repeat a job's workflow again. The proven lines stay."""
        key = job.plan.version_key
        self._store.remove([_name_pair(own, other, each) for each in (True, False)], (key, omit_numbers(key)))
        self._report(job.gpu, own, other)

    def judge(
        self, job: Job, sent: Mapping[str, Any], differing: Differing, own: Sources, other: Sources
    ) -> JobFailure | None:
        """Stores the proof of a finished repeat, or returns why there is none."""
        if node := repeats.find_difference(job, sent):
            name = graph.describe_node(job.item.prompt, node)
            doubt = "" if job.has_equal_gpu else ", or its GPU rounds too differently for a proof"
            summary = f"{name} gives another result in its ComfyUI ({_read_number(other)}){doubt}. Update both"
        elif version_keys.make_key(job.own_plan) != job.plan.version_key:
            summary = "a model file was replaced during the test of its ComfyUI"
        else:
            self._keep_proof(job, differing, own, other)
            refused = {} if job.has_equal_gpu else self._list_refused(own, other)
            if function := refused.get(omit_numbers(job.plan.version_key)):
                return refuse(_explain_unproven(function, other))
            self._report(job.gpu, own, other)
            how = "exactly" if job.has_equal_gpu else "within rounding"
            log.info("distorch: %s's ComfyUI (%s) has repeated this workflow %s", job.gpu, _read_number(other), how)
            return None
        return refuse(summary)

    def _keep_proof(self, job: Job, differing: Differing, own: Sources, other: Sources) -> None:
        """Other code may branch on a number in either version, so it is proven only for the repeat's numbers."""
        pair = _name_pair(own, other, job.has_equal_gpu)
        lines = _name_lines(each for listed in differing.values() for each in listed)
        if added := lines - self._list_lines(own, other, job.has_equal_gpu):
            self._store.add(pair + LINES_SUFFIX, " ".join(sorted(added)))
        key = job.plan.version_key
        key = key if _list_numbered(job, differing) else omit_numbers(key)
        if key not in self._store.list_keys(pair):
            self._store.add(pair, key)

    def _keep_refusal(self, job: Job, function: Executed, own: Sources, other: Sources) -> None:
        """A shortened repeat cannot reach a sampler's last lines, so each later job would be refused at its end."""
        lines = ",".join(sorted(_name_lines([function]) - self._list_lines(own, other, has_equal_gpu=False)))
        refusal = f"{omit_numbers(job.plan.version_key)}\n{lines}\n{_name_function(function)}"
        self._store.add(_name_pair(own, other, is_exact=False) + REFUSALS_SUFFIX, refusal)

    def _list_refused(self, own: Sources, other: Sources) -> dict[str, str]:
        """Returns the function of each refusal whose lines are still unproven, by its key without the numbers."""
        proven = self._list_lines(own, other, has_equal_gpu=False)
        refused = {}
        for refusal in sorted(self._store.list_keys(_name_pair(own, other, is_exact=False) + REFUSALS_SUFFIX)):
            key, _, rest = refusal.partition("\n")
            lines, _, function = rest.partition("\n")
            if not proven.issuperset(lines.split(",")):
                refused[key] = function
        return refused

    def _list_lines(self, own: Sources, other: Sources, has_equal_gpu: bool) -> set[str]:
        pairs = {_name_pair(own, other, each) + LINES_SUFFIX for each in (True, has_equal_gpu)}
        return {line for pair in pairs for key in self._store.list_keys(pair) for line in key.split()}

    def _load(self, own: Sources, other: Sources) -> GuestVersion:
        exact, rounded = (self._store.list_keys(_name_pair(own, other, each)) for each in (True, False))
        refused = self._list_refused(own, other)
        rounded = frozenset(key for key in rounded if omit_numbers(key) not in refused)
        return GuestVersion(_read_number(other), exact, rounded)

    def _report(self, gpu: str, own: Sources, other: Sources) -> GuestVersion | None:
        """Returns None for equal sources, and for those that have changed since their process began."""
        version = None
        if own["comfyui"] != other["comfyui"] and sources.UPDATED not in (own["comfyui"], other["comfyui"]):
            version = self._load(own, other)
        self._differs[gpu] = version is not None
        self._post(events.GuestVersionRead(gpu, version))
        return version


def read_differing(payload: bytes) -> list[Executed]:
    """Returns the functions in a messages.CodeExecuted that are not as in this ComfyUI. Raises guest.Refused."""
    try:
        listed = [Executed(str(a), str(b), str(c), list(map(int, lines))) for a, b, c, lines in json.loads(payload)]
    except (OverflowError, RecursionError, TypeError, ValueError):
        raise guest.Refused("a list of executed functions is malformed") from None
    return [each for each in listed if not each.is_as_here()]


def _needs_proof(job: Job) -> bool:
    """Without a model's file, ComfyUI has no image to compare with."""
    return job.purpose not in WITHOUT_RESULTS and not job.plan.missing_files


def _list_numbered(job: Job, differing: Differing) -> list[Executed]:
    """Returns the functions of the nodes that a number reaches."""
    numbers = version_keys.digest_numbers(job.own_plan)
    return [each for node, listed in differing.items() if numbers.get(node, True) for each in listed]


def _name_lines(executed: Iterable[Executed]) -> set[str]:
    by_file = ((graph.digest(each.file)[:8], each.lines) for each in executed)
    return {f"{file}:{line}" for file, lines in by_file for line in lines}


def _name_function(function: Executed) -> str:
    return f"{function.name[:MAX_NAME_CHARACTERS]} in {function.file[:MAX_NAME_CHARACTERS]}"


def _explain_unproven(function: str, other: Sources) -> str:
    return f"{function} differs in its ComfyUI ({_read_number(other)}), and no test covers this use. Update both"


def _name_pair(own: Sources, other: Sources, is_exact: bool) -> str:
    return graph.digest([own["comfyui"], other["comfyui"], PROOF_FORMAT]) + ("" if is_exact else " within rounding")


def _read_number(other: Sources) -> str:
    return other["version"] if NUMBER.fullmatch(other["version"]) else "unknown"
