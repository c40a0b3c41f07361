# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes the conditions of one sampling step: in one batch, or apart and in flight together."""

from __future__ import annotations

import concurrent.futures
import contextlib
import math
import threading
import weakref
from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple

import comfy.model_management
import torch
from comfy.patcher_extension import WrappersMP

from ...comfy_internals.host import easycache, interrupt, provenance
from ...errors import shown
from .. import recording, refuse
from ..forwards import model_calls, replicas
from ..forwards.runs import Run
from ..recording.deployment import Deployment
from ..remote import RemoteModel
from . import forms, hook_conditions, known_code, rows

# Recorded conditions share a batch while ComfyUI's estimate of its working memory is below this. The bound is fixed,
# so that the output depends neither on the plan nor on free memory.
MAX_BATCH_BYTES = 1 << 30
BYTES_PER_CELL = 0.01 * (1 << 20)  # ComfyUI's estimate with fused attention, per latent cell and byte of the dtype
MAX_THREADS = 16  # parts of a step that are in flight together
USUAL_STEPS = 20  # assumed for a sampler that does not report its number of steps

Options = dict[str, Any]


class _Part(NamedTuple):
    """One list of conditions of a step, for the whole batch or for one row."""

    condition: int  # index of the list
    row: int | None
    conds: list[Any]  # the argument that computes it alone

    @property
    def key(self) -> Hashable:
        """The key of its recorded branch."""
        return replicas.RowBranch(self.condition, self.row) if self.row else self.condition

    def of(self, batch: torch.Tensor) -> torch.Tensor:
        """Returns its rows of a tensor."""
        return batch if self.row is None else rows.row_of(batch, self.row)


@shown
def compute(executor: Any, model: Any, conds: list[Any], x_in: Any, timestep: Any, model_options: Options) -> Any:
    """The CALC_COND_BATCH wrapper."""

    def run(selected: list[Any], options: Options, sigma: Any = timestep, x: Any = x_in) -> Any:
        return executor(model, selected, x, sigma, options)

    state = forms.of(model)
    if state is None:  # a guider's second model may be local
        return run(conds, model_options)
    if state.is_recording:
        parts = _find_recorded_parts(state, model, conds, x_in, model_options)
        if parts and not _may_split(state.recorded_run, model, conds, model_options):
            parts = []
        if parts and state.recorded_run is not None:
            _announce(state.recorded_run, len(parts), len({p.row for p in parts}), model_options)
        if state.is_first_step and state.deployment is not None:
            state.deployment.begin_steps(_describe_setup(model, conds, x_in, parts))
        return _compute_recorded(state, model, run, conds, x_in, timestep, model_options, parts)
    if state.is_causal:  # a forward must run where its cache is, so it gains nothing from a replica or a thread
        return run(conds, model_options)
    assert state.remote is not None, "a model without a hand-written form is always recorded"
    if state.remote.run is not None:
        _announce(state.remote.run, x_in.shape[0] * sum(map(bool, conds)), x_in.shape[0], model_options)
    return _compute_hand_written(state.remote, model, run, conds, x_in, model_options)


def _may_split(run: Run | None, model: Any, conds: list[Any], options: Options) -> bool:
    """Returns whether only known code would see the parts of a step. Otherwise the run names the unknown code."""
    unknown = known_code.find_in_step(model, conds, options)
    if unknown and run is not None:
        run.notify([f"the images and conditions of a step stay together because of {unknown}"])
    return not unknown


def _announce(run: Run, forwards: int, batch: int, options: Options) -> None:
    """Gives a run the number of independent forwards of each step, for which its deployment may gain replicas.

    With patches or context windows, the rows may be parts of one image. They then stay in one numerics class.
    """
    images = 1 if "context_handler" in options or has_patches(options) else batch
    steps = int(run.headers.get("Distorch-Steps", USUAL_STEPS)) - run.step - 1
    run.routing.expect(replicas.Demand(forwards, forwards * max(steps, 1), images > 1), images)


def _compute_hand_written(
    remote: RemoteModel, model: Any, run: Callable[..., Any], conds: list[Any], x_in: Any, options: Options
) -> Any:
    """The rows of a batch are separate forwards anyway. This overlaps conditions that ComfyUI cannot batch.

    With EasyCache each starts after the previous one has passed the cache, because the first decides for all.
    """
    given = [c for c in conds if c]
    if len(given) < 2 or "model_function_wrapper" in options or _is_one_batch(given):
        return run(conds, options)
    if not _may_split(remote.run, model, conds, options):
        return run(conds, options)
    is_ordered = bool(easycache.wrappers(options.get("transformer_options") or {}))
    if is_ordered and not easycache.can_overlap([c[0] for c in given]):
        return run(conds, options)

    def compute_part(part: _Part, stop: threading.Event, started: threading.Event) -> Any:
        remote.interrupts.stop, remote.interrupts.started = stop, started
        return run(part.conds, _copy_options(options))

    return _overlap(compute_part, _split(conds), x_in, is_ordered)


def _compute_recorded(
    state: forms.Forms,
    model: Any,
    run: Callable[..., Any],
    conds: list[Any],
    x_in: Any,
    timestep: Any,
    options: Options,
    parts: list[_Part],
) -> Any:
    """Records a graph for each part, or one for everything if there are no parts. The ControlNets are in the graphs."""
    deployment = state.deployment
    assert deployment is not None, "the recorded form has a deployment"
    if state.is_first_step and not state.is_modified and not known_code.find_in_step(model, conds, {}):
        batches = [p for p in parts if not p.row] or [_Part(0, None, conds)]  # all rows have the same graph
        restore_keyframes = hook_conditions.save_keyframes(conds)
        for sigma, bare in _find_late_steps(conds, timestep, options.get("transformer_options") or {}):
            for batch in batches:
                with contextlib.suppress(_Announced):
                    recording.call(
                        _Announcer(deployment), run, batch.conds, _copy_options(bare), batch.of(sigma), batch.of(x_in)
                    )
        restore_keyframes()
    state.is_first_step = False
    if not parts:
        return state.record(run, conds, options)

    def compute_part(part: _Part, stop: threading.Event, started: threading.Event) -> Any:
        sigma, x = part.of(timestep), part.of(x_in)

        def record() -> Any:
            result = run(part.conds, _copy_options(options), sigma, x)
            started.set()  # the model's Python is not thread-safe, so only the cluster's work overlaps
            return result

        return state.record_on(deployment.branch(part.key, stop), record)

    return _overlap(compute_part, parts, x_in, is_ordered=True)


def _describe_setup(model: Any, conds: list[Any], x_in: Any, parts: list[_Part]) -> object:
    """Returns a value that is equal for two samplings if their first steps are likely to have the same graphs.

    ComfyUI caches the outputs of nodes, so a patcher or a ControlNet stays the same object until its inputs change.
    """

    def refer(value: Any) -> object:
        return None if value is None else weakref.ref(value)

    def describe(cond: dict[str, Any]) -> object:
        shapes = {
            name: getattr(getattr(v, "cond", v), "shape", None) for name, v in (cond.get("model_conds") or {}).items()
        }
        return refer(cond.get("control")), hook_conditions.identify(cond), cond.get("area"), shapes

    return (
        refer(model.current_patcher),
        x_in.shape,
        len(parts),
        [[describe(c) for c in listed or []] for listed in conds],
    )


def _find_recorded_parts(state: forms.Forms, model: Any, conds: list[Any], x_in: Any, options: Options) -> list[_Part]:
    """Returns the parts of a step that are recorded apart, or none if it is one graph.

    The result changes the rounding, so it depends only on the workflow. Patches may combine rows, as NAG does, or keep
    state between them. So their conditions stay together.
    """
    given = [c for c in conds if c]
    if not given or state.is_modified or has_patches(options):
        return []
    if any(hook_conditions.has_other_hooks(c) or c.get("gligen") is not None for listed in given for c in listed):
        return []
    records_apart = state.records_apart and not rows.depend_on_padding(model, conds)
    if records_apart and x_in.shape[0] > 1 and rows.are_independent(conds):
        return [part for row in range(x_in.shape[0]) for part in _split(rows.select(conds, row), row)]
    cells = sum(map(len, given)) * x_in.shape[0] * math.prod(x_in.shape[2:])
    dtype = model.manual_cast_dtype or model.get_dtype()
    is_large = cells * dtype.itemsize * BYTES_PER_CELL * model.memory_usage_factor > MAX_BATCH_BYTES
    return _split(conds) if len(given) > 1 and (records_apart or is_large or not _is_one_batch(given)) else []


def has_patches(options: Options) -> bool:
    """Returns whether the options add code inside or around the model, or unknown data that may describe rows."""
    inner = options.get("transformer_options") or {}
    wrappers = inner.get("wrappers") or {}
    is_wrapped = any(
        any((wrappers.get(k) or {}).values()) for k in (WrappersMP.APPLY_MODEL, WrappersMP.DIFFUSION_MODEL)
    )
    has_data = not _is_setting(refuse.find_unknown_options(inner))
    return is_wrapped or has_data or "model_function_wrapper" in options or bool(refuse.in_patches(inner))


def _is_setting(value: object) -> bool:
    """Returns whether a value consists of numbers and strings only, without tensors, functions or other objects."""
    if isinstance(value, dict):
        return all(map(_is_setting, value.values()))
    if isinstance(value, (list, tuple, set, frozenset)):
        return all(map(_is_setting, value))
    return value is None or isinstance(value, (int, float, str))


def _find_late_steps(conds: list[Any], timestep: Any, options: Options) -> list[tuple[Any, Options]]:
    """Returns the noise level and model options of each later step where a ControlNet, hook or model patch starts.

    Tracing these steps first lets one plan hold all weights. Unrelated patches are left out, as they may count calls.
    """
    controlled = [cond for listed in conds for cond in listed or [] if cond.get("control") is not None]
    starts = [cond["timestep_start"] for cond in controlled if "timestep_start" in cond]
    starts += [c.timestep_range[0] for cond in controlled for c in _chain(cond["control"]) if c.timestep_range]
    patches = {
        name: list(filter(provenance.is_known, listed)) for name, listed in (options.get("patches") or {}).items()
    }
    timed = [p for listed in patches.values() for p in listed if _find_start(p) is not None and hasattr(p, "models")]
    starts += [_find_start(p) for p in timed] + hook_conditions.find_starts(conds)
    sigmas = options["sample_sigmas"][:-1].tolist() if starts and "sample_sigmas" in options else []
    late = {max((s for s in sigmas if s <= start), default=None) for start in starts if start < timestep[0]}
    sources = {type(p).__module__ for p in timed}
    related = {name: [p for p in listed if type(p).__module__ in sources] for name, listed in patches.items()}
    bare = {"sample_sigmas": options.get("sample_sigmas"), "patches": {k: v for k, v in related.items() if v}}
    return [
        (torch.full_like(timestep, s), {"transformer_options": bare}) for s in sorted(s for s in late if s is not None)
    ]


def _find_start(patch: Any) -> float | None:
    """Returns the noise level at which one of ComfyUI's model patches starts, or None if it has no schedule."""
    start: float | None = getattr(patch, "sigma_start", getattr(patch, "sigma_range", (None,))[0])
    return start


class _Announced(Exception):
    """Ends a call whose graph is not to be computed."""


class _Announcer:
    """A backend that adds the graph to a deployment's next plan.

    Unlike recording.trace, it lets a VAE on the cluster compute the hint that a ControlNet then keeps.
    """

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self.attach = getattr(deployment, "attach", contextlib.nullcontext)

    def compute(self, graph: recording.Graph) -> list[torch.Tensor]:
        self._deployment.expect(graph)
        raise _Announced


def _chain(control: Any) -> Iterator[Any]:
    while control is not None:
        yield control
        control = getattr(control, "previous_controlnet", None)


def _copy_options(options: Options) -> Options:
    return {**options, "transformer_options": dict(options.get("transformer_options") or {})}


def _split(conds: list[Any], row: int | None = None) -> list[_Part]:
    """Returns a part for each list of conditions."""
    return [_Part(i, row, [c if j == i else None for j in range(len(conds))]) for i, c in enumerate(conds) if c]


def _is_one_batch(conds: list[Any]) -> bool:
    """Returns whether ComfyUI would compute these conditions in one call. Lists of several are left to ComfyUI."""
    if any(len(c) != 1 for c in conds):
        return True
    if any(c[0].get("hooks") is not conds[0][0].get("hooks") for c in conds):
        return False
    first, *others = (c[0].get("model_conds") or {} for c in conds)
    return all(first.keys() == o.keys() and all(v.can_concat(o[k]) for k, v in first.items()) for o in others)


def _overlap(
    compute_part: Callable[..., Any], parts: list[_Part], x_in: torch.Tensor, is_ordered: bool
) -> list[torch.Tensor]:
    """Calls compute_part(part, stop, started) in a thread for each part, and awaits an interrupt.

    Returns the prediction for each list of conditions. If is_ordered is set, each call waits until the previous one has
    set its started event.
    """
    inference, stop = torch.is_inference_mode_enabled(), threading.Event()

    def run(index: int, selected: _Part, previous: threading.Event | None, started: threading.Event) -> Any:
        try:
            if is_ordered and previous is not None:
                previous.wait()
            if stop.is_set():
                return None
            with torch.inference_mode(inference), torch.no_grad():
                return compute_part(selected, stop, started)[index]
        finally:
            started.set()

    with concurrent.futures.ThreadPoolExecutor(
        min(len(parts), MAX_THREADS), "distorch-cond", model_calls.make_thread_initializer()
    ) as threads:
        futures, previous = [], None
        for part in parts:
            started = threading.Event()
            futures.append(threads.submit(run, part.condition, part, previous, started))
            previous = started
        try:
            for _ in interrupt.until_done(futures):
                comfy.model_management.throw_exception_if_processing_interrupted()
        except BaseException:
            stop.set()
            interrupt.wake()
            raise
    results = [[f.result() for p, f in zip(parts, futures) if p.condition == i] for i in range(len(parts[0].conds))]
    return [torch.cat(found) if found else torch.zeros_like(x_in) for found in results]
