# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the first forward of a sampler that uses ComfyUI's own model. Only ComfyUI's execution thread uses it."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from comfy.patcher_extension import WrappersMP

from ..host import provenance, values
from ..lookahead.core.queued import Inputs, Outputs, Queued
from ..lookahead.driver.planning import files
from ..lookahead.executor.running import RunningPrompt
from ..lookahead.protocol import payload
from ..prompts import graph
from ..prompts.plan import INPUT_NODE, NO_JOB, Mode
from . import model_changes, verdict
from .automatic import Checker
from .references import ModelFile, Reference, describe_setup, identify_file, list_model_links
from .repeat import Forward, pack_condition

log = logging.getLogger("distorch")

# These are the arguments of outer_sample.
ARGUMENTS = ("noise", "latent_image", "sampler", "sigmas", "denoise_mask", "callback", "disable_pbar", "seed")
UNUSED_ARGUMENTS = ("sampler", "callback", "disable_pbar")
MAX_LATENT_BYTES = 32 << 20  # a kept forward has about five latents


@dataclasses.dataclass
class _History:
    """The origin of one loaded model's weights."""

    stamps: dict[str, tuple[int, ...]]  # of its files, when it was loaded
    unknown_node: str = ""  # the class of the first node that may have changed them in place


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        log.exception("distorch: cannot keep a forward for the automatic check; the prompt continues")


def _list_models(sockets: Iterable[Any]) -> list[Any]:
    """Returns the BaseModel of each MODEL. It reads no attribute, because another pack's object may compute one."""
    members = (getattr(value, "__dict__", {}) for socket in sockets if isinstance(socket, list) for value in socket)
    return [found["model"] for found in members if "patches_uuid" in found and "model" in found]


class Observer:
    """Follows the models through all nodes, because ComfyUI's cache keeps a changed model for later prompts."""

    def __init__(self, checker: Checker, is_known_node: Callable[[str], bool]) -> None:
        """is_known_node returns whether a node class has no side effects."""
        self._is_known_node = is_known_node
        self._checker = checker
        self._histories: weakref.WeakKeyDictionary[Any, _History] = weakref.WeakKeyDictionary()

    @contextlib.contextmanager
    def observing(self, running: RunningPrompt, cache: Any, node: str, inputs: Inputs) -> Iterator[None]:
        """Surrounds each node of a prompt."""
        item = running.item
        with contextlib.ExitStack() as stack:
            with _logging_errors():
                if node in item.prompt:
                    self._note_use(item.prompt[node]["class_type"], _list_models(inputs.values()))
                has_own_model = not running.gpu and not running.times.is_substituted
                if item.plan.mode is Mode.OTHER_PCS and has_own_model and not item.run_on and node in item.plan.loaders:
                    for capture in self._prepare(item, cache, node):
                        stack.enter_context(capture.installed())
            yield

    def note_outputs(self, inputs: Inputs, outputs: Outputs) -> None:
        """Records the state of a new model's files. ComfyUI keeps the old weights if a file is replaced."""
        with _logging_errors():
            for model in _list_models(outputs):
                if model not in self._histories:
                    given = {name: listed[0] for name, listed in inputs.items() if isinstance(listed, list) and listed}
                    self._histories[model] = _History(files.stamp({"inputs": given}))

    def _note_use(self, name: str, models: list[Any]) -> None:
        """The LoRA loaders of other packs count as known, because a digest compares their patches."""
        if models and "lora" not in name.lower() and not self._is_known_node(name):
            for model in models:
                history = self._histories.setdefault(model, _History({}))
                history.unknown_node = history.unknown_node or name

    def _prepare(self, item: Queued, cache: Any, sampler: str) -> list[_Capture]:
        """Returns a capture for each MODEL that a sampler may use."""
        plan, (loader, *further) = item.plan, item.plan.loaders[sampler]
        if loader not in plan.movable or not plan.movable[loader].name:  # Another node may compute the name.
            return []
        move = plan.movable[loader]
        setup = describe_setup(item, sampler)
        file, stamps = identify_file(move.name)
        is_for_gpus = self._checker.wants_reference(item, file, setup)
        is_for_group = self._checker.wants_group_reference(item, sampler)
        if not is_for_gpus and not is_for_group:
            return []

        def keep(reference: Reference) -> None:
            self._checker.keep(reference)
            if is_for_group:
                self._checker.group.keep(item, sampler, reference)

        def decline(declined: ModelFile, obstacle: str) -> None:
            self._checker.decline(declined, obstacle)
            if is_for_group:
                self._checker.group.decline(item, sampler, obstacle)

        if further:
            decline(file, "the sampler uses several model files")
            return []
        self._checker.decline(file, str(plan.refusal or "no step of this workflow's sampler could be kept yet"))
        dropped = next((f"the loader's {setting}" for setting in move.dropped), "")
        captures: dict[int, _Capture] = {}
        for node, socket in list_model_links(item, sampler):
            entry = cache.get_local(node)
            if (
                entry is not None
                and _can_build((plan.find_job() or NO_JOB).child_prompt, node)
                and len(models := _list_models([entry.outputs[socket]])) == 1
            ):
                patcher, cause = entry.outputs[socket][0], self._find_change(models[0], stamps) or dropped
                reference = Reference(file, setup, item, (node, socket), weakref.ref(models[0]), cause)
                captures.setdefault(id(patcher), _Capture(patcher, reference, keep, decline))
        return list(captures.values())

    def _find_change(self, model: Any, stamps: dict[str, tuple[int, ...]]) -> str:
        history = self._histories.get(model, _History({}))
        if history.unknown_node:
            return f"the node {history.unknown_node}"
        return (
            ""
            if stamps and stamps.items() <= history.stamps.items()
            else "a change of the file since ComfyUI loaded it"
        )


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
        decline: Callable[[ModelFile, str], None],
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
            with model_changes.wrapping(self._patcher, wrappers):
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
                    self._decline(self._reference.file, obstacle)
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
        forward = Forward(data, conditions, names, x, sigma, denoised, model_changes.digest_data(patcher, sigma))
        function = getattr(arguments["sampler"], "sampler_function", arguments["sampler"].sample)
        cause = self._reference.other_cause or model_changes.find_patch(patcher, options)
        cause = cause or ("" if provenance.is_known(function) else provenance.describe_unknown(function))
        encoded, is_rounded = (
            payload.encode([[vars(forward)]], "the first step"),
            model_changes.has_rounded_guidance(model, conds),
        )
        arithmetic, blocks = model_changes.describe_arithmetic(patcher, options), model_changes.count_blocks(model)
        found = dataclasses.replace(self._reference, other_cause=cause, data=encoded, has_rounded_guidance=is_rounded)
        self._keep(dataclasses.replace(found, arithmetic=arithmetic, blocks=blocks))
        return ""
