# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes for the tab whether the other GPUs are ready, what their test waits for, and what has failed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ...sentences import capitalise
from ..gpus import GPU, find_node
from ..placement.routes import Engine
from ..reasons import Reason
from ..retries import backoffs, failures, proofs, stalls
from ..retries.backoffs import Attempt, Scope
from ..retries.failures import Failure
from ..state import State
from ..workers import checks
from . import activities

READY = "ready"
WAITING = "waiting"
FAILED = "failed"
OFF = "off"
NO_WORKER = "no_worker"  # The GPU gets no job, and so no test. It can still compute a split model.
AGENTS_CHECK = "has failed the built-in check"  # It is in the text of the agent's engine.ErrWrongResults.

REPORT = 'If that does not help, press "Save a report" and report a bug.'
UPDATE = f"Update distorch, or use a version of ComfyUI that it has run in. {REPORT}"
FIXES = {
    failures.START: UPDATE,
    failures.TEST: UPDATE,
    failures.PREPARE: "ComfyUI computes this workflow itself until that is fixed.",
    failures.GPU: f"Close other programs that use that GPU, or update its driver. {REPORT}",
    failures.PROCESS: f"Check that the GPU's PC has free RAM. {REPORT}",
    failures.STALL: "ComfyUI computes its prompts meanwhile if it can. A process that hangs restarts by itself.",
    failures.CHILD_MEMORY: "Close other programs that use that GPU, or choose a smaller size.",
    failures.NODE: "Change or remove that node to let other GPUs help with this workflow.",
    failures.RAM: "The GPUs of one PC share its RAM. Close other programs there, or switch that GPU off.",
    "copy": "Check the free disk space on that PC, and the network.",
    "memory": "Close other programs that use that GPU, or choose a smaller model or size.",
}
DEFAULT_FIX = f"Update the GPU driver and PyTorch on that PC, and restart ComfyUI there. {REPORT}"
CHILD_STARTS = "Waiting for distorch's child process. It starts about as fast as ComfyUI."
STOPPED = "It has failed repeatedly, so distorch tries again only after an hour or more."


def _list_current_works(state: State) -> list[Scope]:
    plans = [proofs.PLAN, *([state.latest.plan] if state.latest else [])]
    lost = (gpu.name for gpu in state.household.gpus if gpu.lost_cause)
    gpus = sorted({*state.household.others, *lost})
    works = [backoffs.CHILD]
    return works + [backoffs.identify_work(plan, gpu) for gpu in gpus for plan in plans]


def _find_current_failures(state: State) -> dict[Scope, Failure]:
    """Returns the stalls, and the unresolved failures of the child, the readiness jobs and the latest workflow."""
    causes = {scope: cause for scope in _list_current_works(state) if (cause := state.backoffs.find_cause(scope))}
    for gpu in state.household.usable:  # A guest's failure has its own fix, which _describe_gpu shows.
        scope = backoffs.identify_direct(None, gpu.name)
        if gpu.uuid and state.backoffs.is_suspended(scope) and (cause := state.backoffs.find_cause(scope)):
            causes[scope] = cause
        elif state.latest is not None:  # The latest workflow has crashed or hung the worker, or found a faulty GPU.
            scope = backoffs.identify_direct(state.latest.plan, gpu.name)
            if (cause := state.backoffs.find_cause(scope)) and cause.stage in (failures.KERNEL, failures.PROCESS):
                causes[scope] = Failure(cause.stage, f"a job has failed on {gpu.name}", cause.text)
    for name in activities.list_stalled_gpus(state):
        causes[Scope(Attempt.WORK, name)] = Failure(failures.STALL, stalls.describe(name), "")
    return causes


def describe_failures(state: State) -> list[dict[str, Any]]:
    """Returns one entry for each summary. Its list of GPUs is empty if the failure affects all."""
    current = _find_current_failures(state)
    entries = {}
    for scope, failure in current.items():
        gpus = {other.gpu for other, cause in current.items() if cause.summary == failure.summary}
        is_stopped = state.backoffs.is_suspended(scope)
        is_brief = failure.stage == failures.RAM or scope.attempt is Attempt.DIRECT and bool(scope.work)
        fix = FIXES.get(failure.stage, DEFAULT_FIX)
        entries[failure.summary] = {
            "stage": failure.stage,
            "what": write_sentence(failure.summary, state),
            "error": failure.error,
            "fix": f"{STOPPED} {fix}" if is_stopped and not is_brief else fix,
            "frames": list(failure.frames),
            "is_stopped": is_stopped,
            "gpus": [] if "" in gpus else sorted(gpus),
        }
    return list(entries.values())


def describe_failed_test(sentence: str) -> dict[str, Any]:
    """Returns an entry of describe_failures for the smoke test. "Try again" repeats that test."""
    details = {"error": "", "fix": UPDATE, "frames": [], "is_stopped": True, "gpus": []}
    return {"stage": failures.TEST, "what": sentence, **details}


def write_sentence(clause: str, state: State, files: Iterable[str] = ()) -> str:
    """The name of a PC, a GPU or one of the files keeps its case."""
    first_word = clause.partition(" ")[0].removesuffix("'s")
    starts_with_name = any(gpu.node == find_node(first_word) for gpu in state.household.gpus)
    starts_with_name |= clause.startswith(tuple(files))
    return f"{clause if starts_with_name else capitalise(clause)}."


def describe_readiness(state: State) -> dict[str, Any]:
    """Returns the state of the household with a sentence about it, and the same for each other GPU."""
    if not state.settings.uses_other_gpus:
        return {"state": OFF, "text": 'Turn on "Use my other GPUs" to let them help.', "pcs": []}
    if not state.settings.samples_ahead:
        return {"state": OFF, "text": 'Turn on the setting "Start queued prompts early".', "pcs": []}
    gpus = [_describe_gpu(state, gpu) for gpu in checks.list_gpus(state)]
    # A node that fails in one workflow says nothing about the GPUs.
    faults = [cause for cause in _find_current_failures(state).values() if cause.stage not in failures.WORKFLOW_STAGES]
    unready = [gpu for wanted in (FAILED, WAITING) for gpu in gpus if gpu["state"] == wanted]
    if faults:
        return {"state": FAILED, "text": write_sentence(faults[0].summary, state), "pcs": gpus}
    if not gpus and not state.household.nodes:
        return {"state": WAITING, "text": "Waiting for the list of GPUs.", "pcs": gpus, "is_starting": True}
    excluded = [gpu.name for gpu in state.household.gpus if gpu.name in state.household.excluded and not gpu.absence]
    excluded += (gpu.name for gpu in state.household.gpus if AGENTS_CHECK in gpu.lost_cause)
    if not gpus and excluded:
        return {"state": FAILED, "text": f"{excluded[0]} has failed a check.", "pcs": gpus}
    if not gpus:
        return {"state": WAITING, "text": "Waiting for another GPU that is switched on and not paused.", "pcs": gpus}
    if unready:
        return {"state": unready[0]["state"], "text": unready[0]["text"], "pcs": gpus}
    overall = READY if any(gpu["state"] == READY for gpu in gpus) else NO_WORKER
    return {"state": overall, "text": " ".join(gpu["text"] for gpu in gpus), "pcs": gpus}


def has_tested_agent(state: State, gpu: GPU) -> bool:
    """Returns whether the agent has computed on a GPU. A worker's test proves nothing about the agent."""
    by_agent = (digest for digest, origin in state.origins.cached.items() if origin.engine is not Engine.COMFYUI)
    return any(gpu.name in state.origins.cached_members.get(digest, ()) for digest in by_agent)


def _describe_gpu(state: State, gpu: GPU) -> dict[str, Any]:
    if cause := state.explain_no_worker(None, gpu.name):
        text = write_sentence(Reason.NO_WORKER(gpu=gpu.name, cause=cause.removesuffix(".")), state)
        has_failed = bool(state.explain_direct_backoff(None, gpu.name))
        return {"name": gpu.name, "state": FAILED if has_failed else NO_WORKER, "text": text}
    if state.proofs.is_proven(checks.identify(state, gpu)):
        if (child := state.pool.find_own(gpu.name)) is not None and not child.is_ready:
            return {"name": gpu.name, "state": WAITING, "text": CHILD_STARTS, "is_starting": True}
        return {"name": gpu.name, "state": READY, "text": f"{gpu.name} has passed a test."}
    for scope in (backoffs.CHILD, backoffs.identify_work(proofs.PLAN, gpu.name)):
        if failure := state.backoffs.find_cause(scope):
            return {"name": gpu.name, "state": FAILED, "text": write_sentence(failure.summary, state)}
    is_postponed = state.backoffs.find_cause(checks.identify_attempt(state, gpu)) is not None
    lacks_memory = bool(state.shortage and not state.pool.has_ready_process)
    is_starting = state.is_comfyui_idle and gpu.name in state.pool.direct_gpus and not lacks_memory and not is_postponed
    return {"name": gpu.name, "state": WAITING, "text": _explain_wait(state, gpu), "is_starting": is_starting}


def _explain_wait(state: State, gpu: GPU) -> str:
    if any(job.gpu == gpu.name and job.is_built_in and job.is_sent for job in state.tests):
        return f"Running a short test on {gpu.name}."
    if state.shortage and not state.pool.has_ready_process:
        return f"Waiting for memory: {state.shortage}."
    if len(state.pool) > 0 and not state.pool.ready_count:
        return CHILD_STARTS
    if gpu.name not in state.list_idle_others():
        return f"Waiting for {gpu.name} to finish its first job."
    if not state.is_comfyui_idle:
        return f"Waiting for the end of the queue, to run a short test on {gpu.name}."
    if gpu.name not in state.pool.direct_gpus:
        return f"distorch's agent keeps a model on {gpu.name}. Your next queue tests that GPU instead."
    if failure := state.backoffs.find_cause(checks.identify_attempt(state, gpu)):
        return f"The test on {gpu.name} is repeated soon, because it did not finish: {failure.text}"
    return f"Preparing a short test for {gpu.name}."
