# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Follows ComfyUI's nodes, and keeps a video's first forward for group.py. Only the execution thread uses it."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
from collections.abc import Callable, Iterator
from typing import Any

from comfy.patcher_extension import WrappersMP

from ..comfy_internals.host import values
from ..executor.running import RunningPrompt
from ..node_outputs.calls import model_setup
from ..node_outputs.calls.first_steps import MAX_LATENT_BYTES
from ..prompts import graph
from ..prompts.plan import INPUT_NODE, NO_JOB, Mode, NodeClass
from ..scheduler.queued import Inputs, Outputs, Queued
from ..workers.protocol import payload
from . import model_changes, verdict
from .automatic import Checker
from .references import Forward, Reference, describe_setup, list_model_links, pack_condition

log = logging.getLogger("distorch")

# These are the arguments of outer_sample.
ARGUMENTS = ("noise", "latent_image", "sampler", "sigmas", "denoise_mask", "callback", "disable_pbar", "seed")
UNUSED_ARGUMENTS = ("sampler", "callback", "disable_pbar")


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        log.exception("distorch: cannot keep a forward for a check; the prompt continues")


class Observer:
    """Implements lookahead's interface of that name."""

    def __init__(self, checker: Checker, classify: Callable[[str], NodeClass]) -> None:
        self._classify = classify
        self._checker = checker

    @contextlib.contextmanager
    def observing(self, running: RunningPrompt, cache: Any, node: str, inputs: Inputs) -> Iterator[None]:
        """Surrounds each node of a prompt."""
        item = running.item
        with contextlib.ExitStack() as stack:
            with _logging_errors():
                if node in item.prompt:
                    name = item.prompt[node]["class_type"]
                    self._checker.histories.note_use(name, self._classify(name), inputs)
                has_own_model = not running.gpu and not running.times.is_substituted
                if item.plan.mode is Mode.OTHER_PCS and has_own_model and not item.run_on and node in item.plan.loaders:
                    for capture in self._prepare(item, cache, node):
                        stack.enter_context(capture.installed())
            yield

    def note_outputs(self, inputs: Inputs, outputs: Outputs) -> None:
        with _logging_errors():
            self._checker.histories.note_outputs(inputs, outputs)

    def _prepare(self, item: Queued, cache: Any, sampler: str) -> list[_Capture]:
        """Returns a capture for each MODEL that a sampler may use."""
        plan, (loader, *further) = item.plan, item.plan.loaders[sampler]
        if loader not in plan.movable or not plan.movable[loader].name:  # Another node may compute the name.
            return []
        if not self._checker.wants_group_reference(item, sampler):
            return []
        keep = functools.partial(self._checker.group.keep, item, sampler)
        decline = functools.partial(self._checker.group.decline, item, sampler)
        if further:
            decline("the sampler uses several model files")
            return []
        captures: dict[int, _Capture] = {}
        for node, socket in list_model_links(item, sampler):
            entry = cache.get_local(node)
            if (
                entry is not None
                and _can_build((plan.find_job() or NO_JOB).child_prompt, node)
                and len(model_changes.list_models([entry.outputs[socket]])) == 1
            ):
                patcher = entry.outputs[socket][0]
                reference = Reference(describe_setup(item, sampler), item, (node, socket))
                captures.setdefault(id(patcher), _Capture(patcher, reference, keep, decline))
        return list(captures.values())


def _can_build(child_prompt: graph.Prompt, node: str) -> bool:
    return node in child_prompt and all(
        child_prompt[other]["class_type"] != INPUT_NODE for other in graph.ancestors(child_prompt, [node])
    )


class _Capture:
    """The wrappers of one MODEL during one node. They change no argument and no result."""

    def __init__(
        self,
        patcher: Any,
        reference: Reference,
        keep: Callable[[Reference], None],
        decline: Callable[[str], None],
    ) -> None:
        self._patcher, self._reference, self._keep, self._decline = patcher, reference, keep, decline
        self._sampling: tuple[Any, dict[str, Any]] | None = None  # its guider and arguments, until its first forward

    def __deepcopy__(self, memo: dict[int, Any]) -> _Capture:
        """Guidance nodes copy the model's options, which hold these wrappers. The checker's locks cannot be copied."""
        return self

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        wrappers: dict[str, Callable[..., Any]] = {
            WrappersMP.OUTER_SAMPLE: self._sample,
            WrappersMP.CALC_COND_BATCH: self._compute,
        }
        try:
            with model_setup.wrapping(self._patcher, wrappers):
                yield
        finally:
            self._patcher = self._sampling = None  # a clone that the node has made keeps the wrappers

    def _sample(self, executor: Any, *args: Any, **kwargs: Any) -> Any:
        if executor.class_obj.model_patcher is self._patcher:
            self._patcher, self._sampling = None, (executor.class_obj, {**dict(zip(ARGUMENTS, args)), **kwargs})
        return executor(*args, **kwargs)

    def _compute(self, executor: Any, *args: Any, **kwargs: Any) -> Any:
        sampling, self._sampling = self._sampling, None
        outputs = executor(*args, **kwargs)
        if sampling is not None:
            with _logging_errors():
                if obstacle := self._copy(*sampling, args, outputs):
                    self._decline(obstacle)
        return outputs

    def _copy(self, guider: Any, arguments: dict[str, Any], call: tuple[Any, ...], outputs: list[Any]) -> str:
        """Keeps a call of calc_cond_batch, or returns why that is not possible."""
        (model, conds, x, sigma, options), patcher = call, guider.model_patcher
        known = {id(listed): name for name, listed in guider.conds.items()}
        if model is not patcher.model or any(listed and id(listed) not in known for listed in conds):
            return "the sampler changes the conditioning or the model during a step"
        if x.numel() * x.element_size() > MAX_LATENT_BYTES:
            return f"the latent has more than {MAX_LATENT_BYTES >> 20} MiB"
        conditions = {name: list(map(pack_condition, listed)) for name, listed in guider.original_conds.items()}
        data = {name: value for name, value in arguments.items() if name not in UNUSED_ARGUMENTS}
        if not values.is_data([conditions, data]):
            return "the conditioning holds a ControlNet, a hook or another object"
        denoised = [output for listed, output in zip(conds, outputs) if listed]
        if not denoised or not all(verdict.is_measurable(x, output) for output in denoised):
            return "ComfyUI's own first step is empty or not finite"
        names = [known[id(listed)] if listed else None for listed in conds]
        encoded = payload.encode([[vars(Forward(data, conditions, names, x, sigma, denoised))]], "the first step")
        arithmetic, blocks = model_changes.describe_arithmetic(patcher, options), model_changes.count_blocks(model)
        self._keep(dataclasses.replace(self._reference, data=encoded, arithmetic=arithmetic, blocks=blocks))
        return ""
