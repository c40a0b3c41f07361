# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Switches one ComfyUI model between the two forms in which the cluster computes it.

The model is ComfyUI's own module tree, so nodes can inspect and change it as they do a local one. In the hand-written
form, its forward is diverted to the cluster's graph of the model's family. In the recorded form, its own Python runs
and the cluster computes the recorded operations.
"""

from __future__ import annotations

import contextlib
import inspect
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ...cluster.endpoint import outage
from ...comfy_internals.host import entries, provenance, speed
from ...errors import ClusterError, NeedsLocalModel, shown
from .. import inside, recording, refuse
from ..forwards.runs import Run
from ..handwritten import inputs
from ..recording.deployment import Deployment, NoRoom
from ..recording.tensors import map_tensors
from ..remote import RemoteModel, find_patcher, is_patched, not_compiled
from ..weights.merging import Merger

HAND_WRITTEN, RECORDED = "hand-written", "recorded"
ATTRIBUTE = "distorch_forms"  # of the BaseModel
# Methods that manage Qwen-Image 2.1's local K/V cache, and their results in both forms. The hand-written graph has its
# own cache. In a recorded graph, the cache would travel to ComfyUI and back in every step.
CACHE_METHODS = {"reset_prefix_cache": None, "can_cache_prefix": False}

Method = Callable[..., Any]


def of(model: Any) -> Forms | None:
    """Returns the Forms of a BaseModel, or None if the model is local."""
    return getattr(model, ATTRIBUTE, None)


class Forms:
    """The state that all clones of a MODEL share. It holds the BaseModel weakly."""

    def __init__(self, model: Any, remote: RemoteModel | None, deployment: Deployment | None, obstacle: str = ""):
        """remote is None for a model of no known family. obstacle says why no sampling can be recorded."""
        own = model.diffusion_model
        self.remote, self.deployment, self.obstacle = remote, deployment, obstacle
        self.merger = Merger(deployment) if deployment else None
        self.form: str | None = None  # of the running sampling
        self.refused = False  # a sampling was refused for a patch, which may be on ComfyUI's cached MODEL
        self.is_modified = False  # a node has changed or replaced modules for the running sampling
        self.is_first_step = False
        self.recorded_run: Run | None = None  # of the running sampling
        self.records_apart = False  # the loader's record_apart
        self.replaces_loader = False  # the user's prompt has another loader, whose result this model must give
        self.reasons: list[str] = []  # why the running sampling of a known family is recorded
        self.watch = remote.watch if remote else inside.Watch(own)
        self._code = remote.code if remote else provenance.CodeWatch(self.watch.classes)
        self._patched_by_loader = provenance.find_patched_modules(own)
        self._model, self._own = weakref.ref(model), own
        for name in entries.list_public_methods(type(own)):
            entries.divert(own, name, self._make_runner(name), is_weak=False)
        entries.attach(own, "_apply", _apply_dtype)
        entries.attach(model, "_apply", _apply_without_moving_schedule)
        entries.divert(model, "extra_conds", self._run_extra_conds)
        vars(own).update(__deepcopy__=_refuse_copy)
        vars(model).update({ATTRIBUTE: self}, __deepcopy__=_refuse_copy)
        self.watch.accept()

    @property
    def is_recording(self) -> bool:
        return self.form == RECORDED or self.remote is None

    @property
    def is_causal(self) -> bool:
        """Whether the hand-written form is the causal graph, which only the sampler ar_video can use."""
        return self.remote is not None and self.remote.is_causal

    @property
    def can_record_sampling(self) -> bool:
        return self.deployment is not None and not self.obstacle

    @contextlib.contextmanager
    def using(self, form: str) -> Iterator[None]:
        """Selects the form for one sampling."""
        outer, self.form = self.form, form
        try:
            yield
        finally:
            self.form = outer

    def record(self, function: Method, /, *args: Any, **kwargs: Any) -> Any:
        """Calls a function, and has the cluster compute what it does with the weights."""
        return self.record_on(self.deployment, function, *args, **kwargs)

    def record_on(self, backend: Any, function: Method, /, *args: Any, **kwargs: Any) -> Any:
        """Does the same as record, on a branch of the deployment."""
        try:
            return recording.call(backend, function, *args, **kwargs)
        except (RuntimeError, ClusterError) as e:
            cause = refuse.cause(e)
            if isinstance(cause, recording.Refused):
                raise refuse.refusal([f"{cause.what} ({cause.where})"]) from None
            if self.reasons and (isinstance(cause, NoRoom) or getattr(cause, "code", "") == "forbidden"):
                refusal = refuse.Refusal(self.reasons, f"it needs a recorded graph: {cause}")
                refusal.is_first_step = getattr(cause, "is_first_step", False)
                raise refusal from None
            raise

    def find_replaced_code(self, patcher: Any) -> list[str]:
        """Names the replacements that the watch of the module tree cannot see."""
        if speed.uncompiled(patcher.model.diffusion_model) is not self._own or patcher.model is not self._model():
            return ["the replaced diffusion model"]
        found = self._patched_by_loader + self._code.find_replaced() + provenance.find_global_hooks()
        if self.remote is not None and self.remote.preparers and is_patched(patcher, "extra_conds"):
            found.append("the replaced extra_conds")  # it would get text that the cluster has yet to prepare
        return inside.shorten(found)

    def may_combine_rows(self, patcher: Any) -> bool:
        """Returns whether replaced code sees the batch, so that its rows and conditions must stay together."""
        return bool(self.find_replaced_code(patcher)) or is_patched(patcher, "apply_model", "_apply_model")

    def _make_runner(self, name: str) -> entries.Runner:
        """Returns the runner for a method of the diffusion model."""
        if name in CACHE_METHODS:
            return lambda *args, **kwargs: CACHE_METHODS[name]
        hand_written = self.remote.substitute(name) if self.remote else None

        def run(method: Any, /, *args: Any, **kwargs: Any) -> Any:
            if recording.is_recording():
                return method(*args, **kwargs)
            is_direct = name == "forward" and not self.is_recording and not self.is_causal
            if self.deployment is None or self.form == HAND_WRITTEN or is_direct:
                if hand_written is None:
                    raise refuse.refusal([f"a direct call of the model's method {name}"])
                if method.__self__ is not self._own:
                    raise refuse.refusal(["a copy of the diffusion model"])
                return hand_written(*args, **kwargs)
            if name == "init_kv_caches":
                self._check_cache_size(self.deployment, method, *args, **kwargs)
            with self._merging_loaded_patches():
                return self.record(method, *args, **kwargs)

        return not_compiled(shown(run))

    def _check_cache_size(self, deployment: Deployment, create: Method, /, *args: Any, **kwargs: Any) -> None:
        """Refuses a recorded causal model whose K/V cache exceeds the size of a request, before it is allocated."""
        given = inspect.signature(create).bind(*args, **kwargs).arguments
        if "device" not in given:  # another pack's method, whose forwards are checked when they are sent
            return
        sizes: list[int] = []
        map_tensors(lambda t: sizes.append(t.nbytes), create(**{**given, "device": "meta"}))
        limit = (outage.get(deployment.target.cluster.client, "/v1").get("limits") or {}).get("forward_bytes")
        if limit and sum(sizes) > limit:
            reason = f"of {', '.join(self.reasons)}" if self.reasons else "the cluster has no hand-written one for it"
            raise NeedsLocalModel(
                f"distorch: this causal model runs as a recorded graph, because {reason}. Its K/V cache of "
                f"{sum(sizes) >> 20} MiB would then travel in every forward, "
                f"and the coordinator accepts {limit >> 20} MiB; "
                f"{'remove that cause, ' if self.reasons else ''}"
                "make the video shorter or smaller, or use a local MODEL"
            )

    @contextlib.contextmanager
    def _merging_loaded_patches(self) -> Iterator[None]:
        """Applies the LoRAs for a call outside a sampling. Loading a MODEL of a known family does not merge them."""
        patcher = None if self.is_recording else find_patcher(self._model())
        with contextlib.ExitStack() as stack:
            if patcher is not None and self.merger is not None:
                stack.callback(self.merger.restore)
                with torch.inference_mode():
                    self.merger.apply(patcher)
            yield

    @shown
    def _run_extra_conds(self, method: Method, /, **kwargs: Any) -> Any:
        """Some BaseModels run a part of the diffusion model there, such as a text adapter."""
        if self.is_recording or self.remote is None:
            return self.record(method, **kwargs)
        with self.using(HAND_WRITTEN):
            return {**method(**kwargs), **inputs.mark_connected_text(self.remote.info, kwargs)}


def _apply_dtype(module: torch.nn.Module, convert: Method, *args: Any, **kwargs: Any) -> torch.nn.Module:
    """Replaces Module._apply, which serves to and half. It converts weights, but moves none to another device."""
    dtype, other = (convert(torch.empty(0, dtype=d)).dtype for d in (torch.float32, torch.float16))
    if dtype == other:  # a move keeps them different
        for layer in module.modules():
            for tensors in (layer._parameters, layer._buffers):
                for name, t in tensors.items():
                    if t is not None and t.is_floating_point() and t.dtype != dtype:
                        is_parameter = tensors is layer._parameters
                        tensors[name] = torch.nn.Parameter(t.to(dtype), False) if is_parameter else t.to(dtype)  # type: ignore[assignment]
    return module


def _apply_without_moving_schedule(model: torch.nn.Module, convert: Method, recurse: bool = True) -> torch.nn.Module:
    """Replaces Module._apply of a BaseModel. Its model_sampling stays on the CPU, also one that a node has patched in.

    A schedule is computed on the device of that module's buffers, and a GPU rounds exp differently. If loading moved
    them, the sigmas of a prompt would depend on whether the process had sampled with the model before.
    """
    for name, child in model.named_children() if recurse else ():
        if name == "model_sampling":
            _apply_dtype(child, convert)
        else:
            child._apply(convert)
    return torch.nn.Module._apply(model, convert, recurse=False)


@shown
def _refuse_copy(memo: Any) -> None:
    raise refuse.cannot_copy()
