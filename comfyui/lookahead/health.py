# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes for the tab whether the other PCs are ready, what the test waits for, and what has failed.

The caller holds the lock.
"""

from __future__ import annotations

from typing import Any

from ..checking.store import PC
from . import failures, readiness
from .failures import Series
from .old_state import State
from .readiness import Readiness

READY = "ready"
WAITING = "waiting"
FAILED = "failed"
OFF = "off"

REPORT = 'If that does not help, press "Save a report" and report a bug.'
UPDATE = f"Update distorch, or use a version of ComfyUI that it has run in. {REPORT}"
FIXES = {
    failures.START: UPDATE,
    failures.TEST: UPDATE,
    failures.PREPARE: "ComfyUI computes this workflow itself until that is fixed.",
    failures.GPU: f"Close other programs that use this PC's GPU, or update its driver. {REPORT}",
    failures.PROCESS: f"Check that this PC has free RAM. {REPORT}",
    failures.CHILD_MEMORY: "Close other programs that use this PC's GPU, or choose a smaller size.",
    failures.NODE: "Change or remove that node to let other PCs help with this workflow.",
    "copy": "Check the free disk space on that PC, and the network.",
    "plan": "Close other programs that use that PC's GPU, or choose a smaller model or size.",
    "memory": "Close other programs that use that PC's GPU, or choose a smaller model or size.",
}
DEFAULT_FIX = f"Update the GPU driver and PyTorch on that PC, and restart ComfyUI there. {REPORT}"
STOPPED = "It has failed repeatedly, so distorch has stopped trying."


def list_current_failures(state: State) -> list[Series]:
    """Returns the unresolved failures of the child, of the readiness jobs and of the latest workflow."""
    plans = [readiness.PLAN, *([state.latest.plan] if state.latest else [])]
    machines = sorted({*state.household.others, *state.household.lost_devices, *state.machines.all_seconds})
    works = [failures.CHILD, failures.LOADERS]
    works += [failures.identify_work(plan, machine) for machine in machines for plan in plans]
    by_summary = {series.latest.summary: series for series in filter(None, map(state.failures.find, works))}
    return list(by_summary.values())


def describe_failures(state: State) -> list[dict[str, Any]]:
    return [
        {
            "stage": series.latest.stage,
            "what": write_sentence(series.latest.summary, state),
            "error": series.latest.error,
            "fix": " ".join([STOPPED] * series.is_stopped + [FIXES.get(series.latest.stage, DEFAULT_FIX)]),
            "frames": list(series.latest.frames),
            "is_stopped": series.is_stopped,
        }
        for series in list_current_failures(state)
    ]


def write_sentence(clause: str, state: State) -> str:
    """A PC's name keeps its case."""
    starts_with_name = clause.partition(" ")[0].removesuffix("'s") in state.household.names
    return f"{clause if starts_with_name else clause[:1].upper() + clause[1:]}."


def describe_readiness(state: State, proofs: Readiness) -> dict[str, Any]:
    """Returns the state of the household with a sentence about it, and the same for each other PC."""
    if not state.settings.uses_other_pcs:
        return {"state": OFF, "text": 'Turn on "Use my other PCs" to let them help.', "pcs": []}
    if not state.settings.samples_ahead:
        return {"state": OFF, "text": 'Turn on the setting "Sample queued prompts on idle PCs".', "pcs": []}
    pcs = [_describe_pc(state, proofs, pc) for pc in proofs.list_pcs()]
    # A node that fails in one workflow says nothing about the PCs.
    faults = [series for series in list_current_failures(state) if series.latest.stage not in failures.WORKFLOW_STAGES]
    unready = [pc for wanted in (FAILED, WAITING) for pc in pcs if pc["state"] == wanted]
    if faults:
        return {"state": FAILED, "text": write_sentence(faults[0].latest.summary, state), "pcs": pcs}
    if not pcs:
        return {"state": WAITING, "text": "Waiting for another PC that is switched on and not paused.", "pcs": pcs}
    if unready:
        return {"state": unready[0]["state"], "text": unready[0]["text"], "pcs": pcs}
    return {"state": READY, "text": " ".join(pc["text"] for pc in pcs), "pcs": pcs}


def _describe_pc(state: State, proofs: Readiness, pc: PC) -> dict[str, str]:
    if proofs.is_proven(pc):
        return {"name": pc.name, "state": READY, "text": f"{pc.name} has passed a test job."}
    series = state.failures.find(failures.CHILD) or state.failures.find(failures.identify_work(readiness.PLAN, pc.name))
    if series is not None:
        return {"name": pc.name, "state": FAILED, "text": write_sentence(series.latest.summary, state)}
    return {"name": pc.name, "state": WAITING, "text": _explain_wait(state, proofs, pc)}


def _explain_wait(state: State, proofs: Readiness, pc: PC) -> str:
    if proofs.is_running(pc):
        return f"Running a small test job on {pc.name}."
    if state.shortage and not state.pool.ready_count:
        return f"Waiting for memory: {state.shortage}."
    if len(state.pool) > 0 and not state.pool.ready_count:
        return "Waiting for the process that samples ahead. It starts about as fast as ComfyUI."
    if pc.name not in state.list_idle_others():
        return f"Waiting for {pc.name} to finish its first job."
    if not state.is_comfyui_idle:
        return f"Waiting for the end of the queue, to run a small test job on {pc.name}."
    if proofs.is_full(pc):
        return f"The GPU of {pc.name} is too full for a test job. Your next queue tests it instead."
    if error := proofs.find_error(pc):
        return f"The test job on {pc.name} is repeated soon, because it did not finish: {error}"
    return f"Preparing a small test job for {pc.name}."
