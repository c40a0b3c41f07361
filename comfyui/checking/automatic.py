# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Schedules the automatic check: a child repeats a kept forward on another PC while ComfyUI and all PCs are idle."""

from __future__ import annotations

import dataclasses
import hashlib
import logging
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from ..lookahead import files, payload, queued
from ..lookahead.channel import Message
from ..lookahead.forecast import Pace
from ..lookahead.old_state import MAX_WARM_UP_SECONDS, State
from ..lookahead.pool import Job
from ..lookahead.queued import Queued
from ..prompts import graph, plan
from . import model_changes, repeat, status, verdict
from .store import PC, Outcome, open_store
from .verdict import Verdict

log = logging.getLogger("distorch")

FORWARD_ID, REPEAT_ID = "distorch.forward", "distorch.repeat"  # of the nodes that a check adds to a job
MAX_ATTEMPTS = 64  # that are remembered


class ModelFile(NamedTuple):
    name: str
    revision: str


def identify_file(name: str) -> tuple[ModelFile, dict[str, tuple[int, ...]]]:
    """Returns one of ComfyUI's model files, identified by its size and modification time, and its files.stamp."""
    stamps = files.stamp({"inputs": {"file": name}})
    return ModelFile(name, " ".join(sorted({f"{size}:{modified}" for size, modified, *_ in stamps.values()}))), stamps


@dataclasses.dataclass(frozen=True)
class Reference:
    """A forward that ComfyUI has computed."""

    file: ModelFile
    setup: str  # a digest of the nodes that built its MODEL, and of its guidance values
    item: Queued
    link: graph.Link  # the output with that MODEL
    find_model: Callable[[], Any]  # a weak reference to its BaseModel
    other_cause: str  # names something other than the PC that could explain a difference, or is empty
    data: bytes = b""  # the payload of a repeat.Forward
    has_rounded_guidance: bool = False


@dataclasses.dataclass(eq=False)
class Check:
    pc: PC
    reference: Reference
    job: Job
    other_cause: str = ""
    has_result: bool = False


class Checker:
    """Owns the kept forwards and the running check. Each public method takes the dispatcher's lock, which is reentrant.

    A check's job is not among State.jobs, so that no forecast learns from it and no prompt waits for it.
    """

    def __init__(self, state: State, lock: threading.Condition) -> None:
        self._state, self._lock = state, lock
        self._workflow: frozenset[str] = frozenset()  # the Plan.files to which the next three fields belong
        self._files: dict[str, ModelFile] = {}  # by name, as are the next two
        self._references: dict[str, Reference] = {}
        self._obstacles: dict[str, str] = {}  # why a file has no reference
        self._attempts: dict[tuple[PC, ModelFile, str], str] = {}  # why a check had no outcome, by Reference.setup
        self._running: Check | None = None

    # The following methods are for capture.py.

    def is_known_node(self, name: str) -> bool:
        with self._lock:
            return self._state.catalog.classify(name).is_pure

    def wants_reference(self, item: Queued, file: ModelFile, setup: str) -> bool:
        """Notes that a sampler uses a file. A kept forward is replaced only if it may not give an outcome."""
        with self._lock:
            if item.plan.files != self._workflow:
                self._workflow, self._files, self._references, self._obstacles = item.plan.files, {}, {}, {}
            if self._files.get(file.name) != file:
                self._references.pop(file.name, None)
            self._files[file.name], kept, pcs = file, self._references.get(file.name), self._state.household.pcs
            if pcs and not any(self._needs_check(pc, file, setup) for pc in pcs):
                return False
            if kept is None or kept.find_model() is None:
                return True
            return kept.setup != setup and (bool(kept.other_cause) or any((pc, file, kept.setup) in self._attempts for pc in pcs))

    def keep(self, reference: Reference) -> None:
        with self._lock:
            self._references[reference.file.name] = reference
            self._obstacles.pop(reference.file.name, None)

    def decline(self, file: ModelFile, obstacle: str) -> None:
        with self._lock:
            self._obstacles[file.name] = obstacle

    # The following methods are for the dispatcher.

    def reset(self) -> None:
        """Allows new attempts, because ComfyUI loads its models again."""
        with self._lock:
            self._attempts, self._references = {}, {}

    def find_due(self) -> Check | None:
        """Returns a check that could start now. Another workflow's model would evict the latest one from the PC."""
        state = self._state
        with self._lock:
            is_latest = state.latest is not None and state.latest.plan.files == self._workflow
            for pc in state.household.pcs if is_latest and self._running is None else ():
                for kept in self._references.values() if self._is_idle(pc) else ():
                    if self._needs_check(pc, kept.file, kept.setup):
                        # The other nodes do not run. They keep the workflow's models in the child's cache.
                        cut = plan.Cut(kept.item.plan.child_prompt, [], [], [])
                        excludes = state.household.list_excludes(pc.name)
                        return Check(pc, kept, Job(kept.item.plan, cut, pc.name, Pace(state.clock()), excludes=excludes))
            return None

    def start_due(self, make_epoch: Callable[[Job], Any]) -> None:
        """Starts a check if one is due and a child is idle. It asks the cluster, so the caller must not hold the lock."""
        with self._lock:
            check = self.find_due() if self._state.pool.idle_count else None
        if check is None:
            return
        try:
            check.job.revisions = files.read_revisions(check.job.cut.prompt)
            files.check_copies(check.job.cut.prompt)
            check.other_cause = _find_other_cause(check.reference)
            request, inputs = _make_request(check)
        except Exception as e:  # the search reads the code of other packs
            with self._lock:
                return self._note_attempt(check, f"The check cannot start: {e}")
        with self._lock:
            if self._is_idle(check.pc) and self._state.pool.start(check.job, {**request, "epoch": make_epoch(check.job)}, inputs):
                self._running = check

    def yield_to_prompts(self) -> None:
        """Removes a finished check, and cancels one if there is other work. A PC that has left gets new attempts."""
        state = self._state
        with self._lock:
            self._attempts = {key: note for key, note in self._attempts.items() if key[0].name in state.household.others}
            if (check := self._running) is None:
                return
            has_ended = check.job.is_done or state.clock() - check.job.pace.start > MAX_WARM_UP_SECONDS
            is_idle = self._is_idle(check.pc)
            if has_ended and is_idle and not check.has_result:
                self._note_attempt(check, f"The check did not finish: {check.job.error or 'the PC did not answer'}")
            if has_ended or not is_idle and not check.has_result:
                state.drop(check.job)
                self._running = None

    def receive(self, job: Job, message: Message) -> bool:
        """Handles a child's message, and returns False if the job is no check."""
        with self._lock:
            if (check := self._running) is None or check.job is not job:
                return False
            if message["type"] == repeat.MESSAGE:
                self._conclude(check, message["relative_error"], check.other_cause or message["other_cause"])
                check.has_result = True  # cancelling the job now would abort the request that ends its run on the cluster
            return True

    # The following methods are for the sidebar.

    def describe(self) -> list[dict[str, Any]]:
        with self._lock:
            household = self._state.household
            used = household.others if self._state.settings.uses_other_pcs else ()
            return [entry for entry in map(self._describe_pc, household.pcs) if entry["name"] in used or entry["actions"]]

    def act(self, name: str, action: str) -> bool:
        """Returns False if the sidebar does not offer that action for that PC."""
        with self._lock:
            pc = next((pc for pc in self._state.household.pcs if pc.name == name), None)
            if pc is None or all(offered["id"] != action for offered in self._describe_pc(pc)["actions"]):
                return False
            if action == status.AGAIN:
                open_store().forget_failures(pc)
                self._attempts = {key: note for key, note in self._attempts.items() if key[0] != pc}
            else:
                open_store().override(pc, action == status.USE)
            return True

    def _describe_pc(self, pc: PC) -> dict[str, Any]:
        unchecked = {file.name: self._explain(pc, file) for file in self._files.values() if not _has_outcome(pc, file)}
        can_retry = any(tried == pc and file.name in unchecked for tried, file, _ in self._attempts)
        return status.describe_pc(pc, open_store().list_outcomes(pc), list(self._files), unchecked, can_retry)

    def _explain(self, pc: PC, file: ModelFile) -> str:
        if (kept := self._references.get(file.name)) is not None:
            return self._attempts.get((pc, file, kept.setup), status.WAITS_FOR_IDLE)
        return f"It is not checked, because {self._obstacles[file.name]}." if file.name in self._obstacles else status.WAITS_FOR_PROMPT

    def _needs_check(self, pc: PC, file: ModelFile, setup: str) -> bool:
        return (pc, file, setup) not in self._attempts and not _has_outcome(pc, file)

    def _is_idle(self, pc: PC) -> bool:
        state = self._state
        has_work = state.running or state.queue.queue or state.queue.currently_running or not all(job.is_done for job in state.jobs.values())
        is_present = pc in state.household.pcs and pc.name in state.household.others
        return not has_work and is_present and state.settings.uses_other_pcs and state.settings.samples_ahead

    def _conclude(self, check: Check, error: float | None, other_cause: str) -> None:
        if not other_cause and check.reference.has_rounded_guidance and verdict.is_within_guidance_rounding(error):
            other_cause = "the rounding of the guidance value"
        found, file = verdict.judge(error, bool(other_cause)), check.reference.file
        if found is Verdict.INCONCLUSIVE:
            return self._note_attempt(check, f"Its result {verdict.describe_error(error)}, but {other_cause} may be the cause. Look at its images.")
        outcome = Outcome(check.pc, file.name, file.revision, "automatic", found is Verdict.PASSED, error, time.time())
        open_store().record(outcome)
        level, verb = (logging.INFO, "passed the automatic check") if outcome.has_passed else (logging.WARNING, "is excluded (see the distorch tab)")
        log.log(level, "distorch: %s %s: %s", check.pc.name, verb, status.describe_outcome(outcome))

    def _note_attempt(self, check: Check, note: str) -> None:
        key = check.pc, check.reference.file, check.reference.setup
        self._attempts = dict([*self._attempts.items(), (key, note)][-MAX_ATTEMPTS:])
        log.info("distorch: %s stays unchecked for %s. %s", check.pc.name, check.reference.file.name, note)


def _has_outcome(pc: PC, file: ModelFile) -> bool:
    return any(outcome.key == (pc, *file, "automatic") for outcome in open_store().list_outcomes(pc))


def _find_other_cause(reference: Reference) -> str:
    if identify_file(reference.file.name)[0] != reference.file:
        return "a change of the file since ComfyUI loaded it"
    if (model := reference.find_model()) is None:
        return "a change of the model that ComfyUI has unloaded since"
    return reference.other_cause or model_changes.find_replaced_code(model)


def _make_request(check: Check) -> tuple[Message, dict[str, bytes]]:
    kept = check.reference
    request, _ = queued.make_request(kept.item, check.job, {}, payload.Cache())
    digest = hashlib.sha256(kept.data).hexdigest()
    added = {
        FORWARD_ID: {"class_type": plan.INPUT_NODE, "inputs": {"digest": digest}},
        REPEAT_ID: {"class_type": repeat.NODE, "inputs": {"model": list(kept.link), "forward": [FORWARD_ID, 0]}},
    }
    prompts = {name: {**request[name], **added} for name in ("prompt", "original")}
    return {**request, **prompts, "targets": [REPEAT_ID], "sampled": [REPEAT_ID]}, {digest: kept.data}
