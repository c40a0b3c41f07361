# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Switches one ComfyUI model between the two forms in which the cluster computes it.

The model is ComfyUI's own module tree, so nodes can inspect and change it as they do a local one. In the hand-written
form, its forward is diverted to the cluster's graph of the model's family. In the recorded form, its own Python runs
and the cluster computes the recorded operations.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch

from . import inputs, inside, recording, refuse
from .errors import ClusterError, NeedsLocalModel, shown
from .merging import Merger
from .recording.deployment import Deployment, NoRoom
from .remote import RemoteModel, Run, not_compiled

HAND_WRITTEN, RECORDED = "hand-written", "recorded"
ATTRIBUTE = "distorch_forms"  # of the BaseModel

Method = Callable[..., Any]


def of(model: Any) -> Forms | None:
    """Returns the Forms of a BaseModel, or None if the model is local."""
    return getattr(model, ATTRIBUTE, None)


class Forms:
    """The state that all clones of a MODEL share. It holds the BaseModel weakly."""

    def __init__(self, model: Any, remote: RemoteModel | None, deployment: Deployment | None, obstacle: str = ""):
        """remote is None for a model of no known family. If deployment is None, obstacle says why."""
        own = model.diffusion_model
        self.remote, self.deployment, self.obstacle = remote, deployment, obstacle
        self.merger = Merger(deployment) if deployment else None
        self.form: str | None = None  # of the running sampling
        self.refused = False  # a sampling was refused for a patch, which may be on ComfyUI's cached MODEL
        self.is_modified = False  # a node has changed or replaced modules for the running sampling
        self.is_first_step = False
        self.recorded_run: Run | None = None  # of the running sampling
        self.records_apart = False  # the loader's record_apart
        self.reasons: list[str] = []  # why the running sampling of a known family is recorded
        self.watch = remote.watch if remote else inside.Watch(own)
        for name in _public_methods(type(own)):
            vars(own)[name] = types.MethodType(self._divert(type(own), name), own)
        vars(own).update(_apply=lambda *args, **kwargs: own, __deepcopy__=_refuse_copy)  # ComfyUI moves no weights
        vars(model).update({ATTRIBUTE: self, "extra_conds": self._divert_extra_conds(model)}, __deepcopy__=_refuse_copy)
        self.watch.accept()

    @property
    def is_recording(self) -> bool:
        return self.form == RECORDED or self.remote is None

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

    def _divert(self, cls: type, name: str) -> Method:
        """Returns the replacement of a method of the diffusion model."""
        hand_written = self.remote.substitute(name) if self.remote else None

        @functools.wraps(getattr(cls, name))
        def method(own: torch.nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if recording.is_recording():
                return getattr(cls, name)(own, *args, **kwargs)
            if self.deployment is None or self.form == HAND_WRITTEN or (name == "forward" and not self.is_recording):
                if hand_written is None:
                    raise refuse.refusal([f"a direct call of the model's method {name}"])
                return hand_written(*args, **kwargs)
            return self.record(getattr(cls, name), own, *args, **kwargs)

        return not_compiled(shown(method))

    def _divert_extra_conds(self, model: Any) -> Method:
        """Returns a BaseModel's extra_conds. Some run a part of the diffusion model, such as a text adapter."""
        owner, own = weakref.ref(model), type(model).extra_conds
        is_marked = self.remote is not None and self.remote.info.get("connected_text_width")
        marking = inputs.marking_connected_text(model, self.remote.info) if self.remote and is_marked else None

        @shown
        def extra_conds(**kwargs: Any) -> Any:
            if self.is_recording:
                return self.record(own, owner(), **kwargs)
            with self.using(HAND_WRITTEN):
                return marking(**kwargs) if marking else own(owner(), **kwargs)

        return extra_conds


def _public_methods(cls: type) -> set[str]:
    """Returns the names of the methods through which other code may compute with a module's weights."""
    own = {name for c in cls.__mro__ for name in vars(c)} - set(dir(torch.nn.Module))
    return {"forward", *(n for n in own if not n.startswith("_") and inspect.isfunction(inspect.getattr_static(cls, n)))}


@shown
def _refuse_copy(memo: Any) -> None:
    raise NeedsLocalModel(refuse.COPY)
