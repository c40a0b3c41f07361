# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes the conditions of one sampling step: in one batch, or apart and in flight together."""

from __future__ import annotations

import concurrent.futures
import contextlib
import logging
import math
import threading
from collections.abc import Callable, Iterator
from typing import Any

import comfy.model_management
import torch
from comfy.patcher_extension import WrappersMP

from . import easycache, forms, recording, refuse
from .errors import shown

log = logging.getLogger("distorch")

# Recorded conditions share a batch while ComfyUI's estimate of its working memory is below this. The bound is fixed,
# so that the output depends neither on the plan nor on free memory.
MAX_BATCH_BYTES = 1 << 30
BYTES_PER_CELL = 0.01 * (1 << 20)  # ComfyUI's estimate with fused attention, per latent cell and byte of the dtype

Options = dict[str, Any]


@shown
def compute(executor: Any, model: Any, conds: list[Any], x_in: Any, timestep: Any, model_options: Options) -> Any:
    """The CALC_COND_BATCH wrapper."""

    def run(selected: list[Any], options: Options, sigma: Any = timestep) -> Any:
        return executor(model, selected, x_in, sigma, options)

    state = forms.of(model)
    if state is None:  # a guider's second model may be local
        return run(conds, model_options)
    if state.is_recording:
        is_apart = _are_recorded_apart(state, model, conds, x_in, model_options)
        return _compute_recorded(state, run, conds, x_in, timestep, model_options, is_apart)
    return _compute_hand_written(state.remote, run, conds, x_in, model_options)


def _compute_hand_written(remote: Any, run: Callable[..., Any], conds: list[Any], x_in: Any, options: Options) -> Any:
    """The rows of a batch are separate forwards anyway. This overlaps conditions that ComfyUI cannot batch.

    With EasyCache each starts after the previous one has passed the cache, because the first decides for all.
    """
    given = [c for c in conds if c]
    if len(given) < 2 or "model_function_wrapper" in options or _is_one_batch(given):
        return run(conds, options)
    is_ordered = bool(easycache.wrappers(options.get("transformer_options") or {}))
    if is_ordered and not easycache.can_overlap([c[0] for c in given]):
        return run(conds, options)

    def part(index: int, selected: list[Any], stop: threading.Event, started: threading.Event) -> Any:
        remote.interrupts.stop, remote.interrupts.started = stop, started
        return run(selected, _copy_options(options))

    return _overlap(part, conds, x_in, is_ordered)


def _compute_recorded(
    state: forms.Forms, run: Any, conds: list[Any], x_in: Any, timestep: Any, options: Options, is_apart: bool
) -> Any:
    """Records one graph for all conditions or one for each, with the ControlNets in it."""
    deployment: Any = state.deployment
    if state.is_first_step and not state.is_modified:
        batches = list(_select_each(conds).values()) if is_apart else [conds]
        for sigma, bare in _find_late_steps(conds, timestep, options.get("transformer_options") or {}):
            for batch in batches:
                with contextlib.suppress(_Announced):
                    recording.call(_Announcer(deployment), run, batch, _copy_options(bare), sigma)
    state.is_first_step = False
    if not is_apart:
        return state.record(run, conds, options)

    def part(index: int, selected: list[Any], stop: threading.Event, started: threading.Event) -> Any:
        def record() -> Any:
            result = run(selected, _copy_options(options))
            started.set()  # the model's Python is not thread-safe, so only the cluster's work overlaps
            return result

        return state.record_on(deployment.branch(index, stop), record)

    return _overlap(part, conds, x_in, is_ordered=True)


def _are_recorded_apart(state: forms.Forms, model: Any, conds: list[Any], x_in: Any, options: Options) -> bool:
    """Patches may combine rows, as NAG does, or keep state between them. So their conditions stay together."""
    given = [c for c in conds if c]
    if len(given) < 2 or state.is_modified or _has_patches(options):
        return False
    if any(c.get("hooks") is not None or c.get("gligen") is not None for listed in given for c in listed):
        return False
    cells = sum(map(len, given)) * x_in.shape[0] * math.prod(x_in.shape[2:])
    dtype = model.manual_cast_dtype or model.get_dtype()
    return cells * dtype.itemsize * BYTES_PER_CELL * model.memory_usage_factor > MAX_BATCH_BYTES or not _is_one_batch(given)


def _has_patches(options: Options) -> bool:
    inner = options.get("transformer_options") or {}
    wrappers = inner.get("wrappers") or {}
    is_wrapped = any(any((wrappers.get(k) or {}).values()) for k in (WrappersMP.APPLY_MODEL, WrappersMP.DIFFUSION_MODEL))
    return is_wrapped or "model_function_wrapper" in options or bool(refuse.in_options({**inner, "rope_options": {}}))


def _find_late_steps(conds: list[Any], timestep: Any, options: Options) -> list[tuple[Any, Options]]:
    """Returns the noise level and the model options of each later step in which a ControlNet or model patch starts.

    Tracing these steps first lets one plan hold all weights. Unrelated patches are left out, as they may count calls.
    """
    controlled = [cond for listed in conds for cond in listed or [] if cond.get("control") is not None]
    starts = [cond["timestep_start"] for cond in controlled if "timestep_start" in cond]
    starts += [c.timestep_range[0] for cond in controlled for c in _chain(cond["control"]) if c.timestep_range]
    patches = options.get("patches") or {}
    timed = [p for listed in patches.values() for p in listed if hasattr(p, "sigma_start") and hasattr(p, "models")]
    starts += [p.sigma_start for p in timed]
    sigmas = options["sample_sigmas"][:-1].tolist() if starts and "sample_sigmas" in options else []
    late = {max((s for s in sigmas if s <= start), default=None) for start in starts if start < timestep[0]}
    sources = {type(p).__module__ for p in timed}
    related = {name: [p for p in listed if type(p).__module__ in sources] for name, listed in patches.items()}
    bare = {"sample_sigmas": options.get("sample_sigmas"), "patches": {k: v for k, v in related.items() if v}}
    return [(torch.full_like(timestep, s), {"transformer_options": bare}) for s in sorted(s for s in late if s is not None)]


class _Announced(Exception):
    """Ends a call whose graph is not to be computed."""


class _Announcer:
    """A backend that adds the graph to a deployment's next plan.

    Unlike recording.trace, it lets a VAE on the cluster compute the hint that a ControlNet then keeps.
    """

    def __init__(self, deployment: Any) -> None:
        self._deployment = deployment

    def compute(self, graph: recording.Graph) -> list[torch.Tensor]:
        self._deployment.expect(graph)
        raise _Announced


def _chain(control: Any) -> Iterator[Any]:
    while control is not None:
        yield control
        control = getattr(control, "previous_controlnet", None)


def _copy_options(options: Options) -> Options:
    return {**options, "transformer_options": dict(options.get("transformer_options") or {})}


def _select_each(conds: list[Any]) -> dict[int, list[Any]]:
    """Returns for each list of conditions, by its index, the argument that computes it alone."""
    return {i: [c if j == i else None for j in range(len(conds))] for i, c in enumerate(conds) if c}


def _is_one_batch(conds: list[Any]) -> bool:
    """Returns whether ComfyUI would compute these conditions in one call. Lists of several are left to ComfyUI."""
    if any(len(c) != 1 for c in conds):
        return True
    first, *others = (c[0].get("model_conds") or {} for c in conds)
    return all(first.keys() == o.keys() and all(v.can_concat(o[k]) for k, v in first.items()) for o in others)


def _overlap(part: Callable[..., Any], conds: list[Any], x_in: torch.Tensor, is_ordered: bool) -> list[torch.Tensor]:
    """Calls part(index, selected, stop, started) in a thread for each list of conditions, and awaits an interrupt.

    If is_ordered is set, each call waits until the previous one has set its started event.
    """
    inference, stop = torch.is_inference_mode_enabled(), threading.Event()

    def run(index: int, selected: list[Any], previous: threading.Event | None, started: threading.Event) -> Any:
        try:
            if is_ordered and previous is not None:
                previous.wait()
            with torch.inference_mode(inference), torch.no_grad():
                return part(index, selected, stop, started)[index]
        finally:
            started.set()

    with concurrent.futures.ThreadPoolExecutor(len(conds), "distorch-cond") as threads:
        futures, previous = {}, None
        for index, selected in _select_each(conds).items():
            started = threading.Event()
            futures[index], previous = threads.submit(run, index, selected, previous, started), started
        try:
            waiting = set(futures.values())
            while waiting:
                done, waiting = concurrent.futures.wait(waiting, 0.01, concurrent.futures.FIRST_EXCEPTION)
                for future in done:
                    future.result()
                comfy.model_management.throw_exception_if_processing_interrupted()
        except BaseException:
            stop.set()
            raise
    return [futures[i].result() if i in futures else torch.zeros_like(x_in) for i in range(len(conds))]
