# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Shows the user's prompt to other node packs while ComfyUI runs a rewritten one, in ComfyUI and in a child.

Packs read the prompt through hidden inputs and through hooks on the executor, which may wrap ours or be wrapped by
them. So the executor gets the user's own prompt, and only three of its parts follow the rewritten one:

- The cache of outputs computes its keys from the rewritten prompt.
- The execution list orders the nodes and resolves their links by it.
- The cache of node objects has an instance of each replaced loader's class, whose function calls the cluster's loader.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import comfy.model_management
import execution
import nodes

from ..prompts import graph, plan
from ..prompts.graph import Node, Prompt, Rewritten
from .calls import tracking
from .outputs import tracer

log = logging.getLogger("distorch")

CONNECT_ATTRIBUTE = "distorch_connect"  # of a DynamicPrompt: the function that adapts its execution list
COPIED_MEMBERS = ("FUNCTION", "RETURN_TYPES", "OUTPUT_IS_LIST")  # ComfyUI and hooks read them from a node's instance

OnDrop = Callable[[str], None]  # gets the reason why the user's prompt runs instead of the rewritten one


def install() -> None:
    """Lets the execution list of a prompt inside running() follow the rewritten prompt."""

    class ExecutionList(execution.ExecutionList):
        def __init__(self, dynprompt: Any, *args: Any, **kwargs: Any) -> None:
            super().__init__(dynprompt, *args, **kwargs)
            if connect := getattr(dynprompt, CONNECT_ATTRIBUTE, None):
                connect(self)

    execution.ExecutionList = ExecutionList


@contextlib.contextmanager
def running(
    executor: Any, prompt: Prompt, on_drop: OnDrop | None = None, before_planning: Callable[[], None] | None = None
) -> Iterator[Overlay | None]:
    """Surrounds one call of the executor, which gets the user's prompt and runs the rewritten one, if there is one.

    With on_drop, ComfyUI runs the user's prompt with its own loaders if a pack's hook has edited it, or if the executor
    cannot be adapted. An error would otherwise end ComfyUI's only execution thread.

    before_planning is called when the caches have the rewritten prompt's keys. It is the last chance to evict an
    output, because the execution list then holds each cached input of the nodes that will run.
    """
    if not isinstance(prompt, Rewritten):
        yield None
        return
    with contextlib.closing(Overlay(executor, prompt, on_drop, before_planning)) as overlay:
        overlay.attach()
        yield overlay


async def announce(call: Callable[..., Awaitable[Any]], instance: Any, inputs: Any, outputs: list[list[Any]]) -> None:
    """Passes a node whose outputs are already known through the hooks of other packs, which collect metadata there.

    call is ComfyUI's get_output_data for that node. The node's own code does not run.
    """
    try:
        are_lists = getattr(instance, "OUTPUT_IS_LIST", None) or [False] * len(outputs)
        result = tuple(values if is_list else next(iter(values), None) for values, is_list in zip(outputs, are_lists))
        stand_in = _replace_function(instance, lambda **_: result)
        setattr(stand_in, tracer.IS_ANNOUNCED, True)
        await call(stand_in, inputs)
    except comfy.model_management.InterruptProcessingException:
        raise
    except Exception:
        log.exception("distorch: another pack cannot read the outputs of %s", type(instance).__name__)


class Overlay:
    """Connects one run of the executor to a rewritten prompt. Prompts in flight share the caches, so it can detach."""

    def __init__(
        self, executor: Any, rewritten: Rewritten, on_drop: OnDrop | None, before_planning: Callable[[], None] | None
    ) -> None:
        self._executor = executor
        self._rewritten = rewritten
        self._original = rewritten.original
        self._on_drop = on_drop
        self._before_planning = before_planning
        self._cleanup = contextlib.ExitStack()  # It undoes the changes of this prompt's own objects.
        self._attached = contextlib.ExitStack()  # It undoes the changes of the caches.
        self._is_closed = False
        self._snapshot = _take_snapshot(rewritten.original)
        self._public: Any = None  # the executor's DynamicPrompt, which other packs get
        self._private: Any = None  # its twin with the rewritten prompt, or None if that is dropped
        self._execution_list: Any = None
        self._loaders: dict[str, Any] = {}  # the instances of the replaced loaders, by node

    def attach(self) -> None:
        if self._is_closed:
            return
        with self._dropping_on_error():
            for cache in self._executor.caches.all:
                self._wrap_cache(cache)
            self._supply_loaders()

    def detach(self) -> None:
        self._attached.close()

    def close(self) -> None:
        self._is_closed = True
        self.detach()
        self._cleanup.close()

    @contextlib.contextmanager
    def _dropping_on_error(self) -> Iterator[None]:
        """Undoes all changes to the executor after an error. Without on_drop, the error is raised."""
        try:
            yield
        except Exception as e:
            if self._on_drop is None:
                raise
            log.exception("distorch: cannot replace the loaders of a prompt")
            self.close()
            self._on_drop(f"its loaders cannot be replaced in this ComfyUI ({e!r})")

    def _wrap_cache(self, cache: Any) -> None:
        stock = cache.set_prompt

        async def set_prompt(dynprompt: Any, node_ids: Any, is_changed_cache: Any) -> None:
            if self._public is None:
                with self._dropping_on_error():
                    self._begin(dynprompt)
            if dynprompt is not self._public or self._private is None:
                await stock(dynprompt, node_ids, is_changed_cache)
                return
            is_changed_cache.dynprompt = self._private
            await stock(self._private, self._rewritten.keys(), is_changed_cache)
            if cache is self._executor.caches.objects:
                self._supply_loaders()

        _override(self._attached, cache, "set_prompt", set_prompt)

    def _supply_loaders(self) -> None:
        """Another prompt may have a node with the same id and class, which shares the instance."""
        cache = self._executor.caches.objects
        for node, instance in self._loaders.items() if self._private is not None else ():
            cache.set_local(node, instance)
            self._attached.callback(cache.set_local, node, None)

    def _begin(self, public: Any) -> None:
        self._public = public
        if self._on_drop is not None and _take_snapshot(public.original_prompt) != self._snapshot:
            self._on_drop("another node pack changes the prompt when ComfyUI begins it")
            return
        private = copy.copy(public)  # Both share the nodes that are added by expansion.
        private.original_prompt = self._rewritten
        for node, value in plan.find_cluster_loaders(self._rewritten).items():
            if not self._has_other_class(node):
                continue
            try:
                self._loaders[node] = _make_loader(self._original[node], value)
            except Exception as e:  # The cluster's loader then runs under its own name.
                log.debug("distorch: cannot create %s: %r", graph.describe_node(self._original, node), e)
        self._add_nodes(public)
        self._private = private

    def _has_other_class(self, node: str) -> bool:
        return node in self._original and self._original[node]["class_type"] != self._rewritten[node]["class_type"]

    def _is_added(self, node: str) -> bool:
        return node in self._rewritten and node not in self._original

    def _add_nodes(self, public: Any) -> None:
        """Lets the executor find the nodes that the user's prompt lacks. A copy counts as a part of its source."""
        stock = copy.copy(public)

        def get_node(node: str) -> Any:
            is_running = self._execution_list is not None and self._execution_list.staged_node_id == node
            is_stand_in = node in self._rewritten and self._has_other_class(node) and node not in self._loaders
            return self._rewritten[node] if self._is_added(node) or is_running and is_stand_in else stock.get_node(node)

        def list_nodes() -> set[str]:
            """A child lacks the classes of some packs, and the executor looks up the class of each listed node."""
            listed = stock.all_node_ids()
            return {node for node in listed if stock.get_node(node)["class_type"] in nodes.NODE_CLASS_MAPPINGS}

        find_source = self._rewritten.keyed_as.get
        overrides: dict[str, Callable[..., Any]] = {
            "get_node": get_node,
            "all_node_ids": list_nodes,
            "has_node": lambda node: self._is_added(node) or stock.has_node(node),
            "get_real_node_id": lambda node: find_source(real := stock.get_real_node_id(node), real),
            "get_display_node_id": lambda node: find_source(shown := stock.get_display_node_id(node), shown),
            # A deep copy of the DynamicPrompt shares a function, but would copy the owner of a method.
            CONNECT_ATTRIBUTE: lambda execution_list: self._connect(execution_list),
        }
        for name, function in overrides.items():
            _override(self._cleanup, public, name, function)

    def _connect(self, execution_list: Any) -> None:
        if self._execution_list is None:  # Any later one belongs to another pack.
            self._execution_list = execution_list
            execution_list.dynprompt = self._private
            find_input = functools.partial(self._find_input, execution_list.get_cache)
            _override(self._cleanup, execution_list, "get_cache", find_input)
            if self._before_planning is not None:
                self._before_planning()

    def _find_input(self, get_cache: Callable[[str, str], Any], source: str, node: str) -> Any:
        """Returns the cache entry for the links of the user's prompt from source to node."""
        entry = get_cache(source, node)
        if node not in self._original or node not in self._rewritten:
            return entry
        inputs = self._rewritten[node]["inputs"]
        outputs = dict(enumerate(entry.outputs)) if entry is not None else {}
        changed = {}
        for name, (linked, socket) in graph.links(self._original[node]).items():
            if linked != source or inputs.get(name) == [source, socket]:
                continue
            if node in self._loaders:
                changed[socket] = [graph.read_constant(self._original, node, name)]
            elif name not in inputs:  # A stand-in has its own inputs.
                continue
            elif not graph.is_link(inputs[name]):  # It is the output with a loader's file name.
                changed[socket] = [inputs[name]]
            elif (other := get_cache(inputs[name][0], node)) is not None:
                changed[socket] = other.outputs[inputs[name][1]]
            else:
                return None  # It is a lazy input that has not been computed.
        if not changed:
            return entry
        outputs.update(changed)
        sockets = range(max(outputs) + 1)
        return execution.CacheEntry(ui=None, outputs=[outputs.get(socket, [None]) for socket in sockets])


def _override(undo: contextlib.ExitStack, owner: Any, name: str, function: Callable[..., Any]) -> None:
    """Sets an attribute of one object until undo closes. Packs keep these objects, which must pin no model."""
    if name in vars(owner):
        undo.callback(setattr, owner, name, vars(owner)[name])
    else:
        undo.callback(delattr, owner, name)
    setattr(owner, name, function)


def _take_snapshot(prompt: Prompt) -> dict[str, Any]:
    return {node: (value["class_type"], dict(value["inputs"])) for node, value in prompt.items()}


def _make_loader(original: Node, replacement: Node) -> Any:
    """Returns an instance of the user's loader that calls the cluster's loader with the replacement's inputs."""
    cls = nodes.NODE_CLASS_MAPPINGS[replacement["class_type"]]
    declared = {name for group in cls.INPUT_TYPES().values() for name in group}
    inputs = {name: value for name, value in replacement["inputs"].items() if name in declared}
    try:
        replacement["is_changed"] = [cls.IS_CHANGED(**inputs)]  # ComfyUI would otherwise ask through the hooks.
    except Exception:
        replacement["is_changed"] = [math.nan]  # The loader then runs, and reports the error.
    instance = nodes.NODE_CLASS_MAPPINGS[original["class_type"]]()
    return _replace_function(instance, lambda **_: getattr(cls(), cls.FUNCTION)(**inputs))


def _replace_function(instance: Any, function: Callable[..., Any]) -> Any:
    """Returns a copy of a node's instance with another function."""
    cls = type(instance)
    if hasattr(cls, "define_schema"):  # ComfyUI calls such a node on its class, so only the name can be kept.
        members = {name: getattr(cls, name) for name in COPIED_MEMBERS}
        result = type(cls.__name__, (), {**members, tracking.USERS_CLASS: cls})()
    else:
        result = copy.copy(instance)
    setattr(result, result.FUNCTION, function)
    return result
