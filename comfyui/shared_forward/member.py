# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""One process's part of a step whose forwards are divided by tokens. docs/design/routes.md has the design."""

from __future__ import annotations

import contextlib
import functools
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import comfy.model_prefetch
import comfy.ops
import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from ..comfy_internals.host import speed
from ..node_outputs.calls.model_state import list_modules
from ..scheduler.placement.division import MIN_TOKENS
from . import attention, blocks, rules, tokens
from .block_check import BlockCheck, Call
from .exchange import Exchange, MemberLost
from .tokens import Divided, Refused

_MISSING = object()


class Member:
    """It serves one sampling. Each member makes the same calls of the model, with the same inputs."""

    def __init__(self, patcher: Any, exchange: Exchange, shares: Sequence[int]) -> None:
        """Raises Refused if this GPU cannot compute a part of the tokens, although ComfyUI's can."""
        self.is_leader = exchange.rank == 0  # It judges the block check, and provides its group's outputs.
        self.value_count = 0  # Of the tensors that the latest step has divided. Its time is about proportional.
        self.undivided_seconds = 0.0  # Of the latest step, before each forward's first divided block.
        self._undivided_since: float | None = None  # It is None from that block until the forward's end.
        self._patcher = patcher
        self._model = patcher.model.diffusion_model
        self._group = tokens.Group(exchange.rank, shares, exchange, rules.dispatch)
        self._blocks = [block for _, block in blocks.list_blocks(self._model)]
        self._layers = list(filter(blocks.is_linear, list_modules(self._model)))
        self._check: BlockCheck | None = None
        self._restorers = contextlib.ExitStack()  # They run at the end of a forward.
        if cause := blocks.find_layer_obstacle(self._layers):
            raise Refused(cause)

    @contextlib.contextmanager
    def dividing(self, free_bytes: int, check: BlockCheck | None) -> Iterator[None]:
        """Surrounds a step. After an error, the model can compute that step whole, but the group has ended.

        free_bytes is ComfyUI's free GPU memory, by which all members then batch the conditions.
        """
        self.value_count = 0
        self.undivided_seconds = 0.0
        self._undivided_since = time.perf_counter()
        self._check = check
        dispatch = rules.dispatch if check is None else functools.partial(_check_operation, check)
        self._group = self._group._replace(dispatch=dispatch, run_outside=check.run_outside if check else None)
        try:
            with contextlib.ExitStack() as stack:
                self._intercept_model(stack, free_bytes)
                yield
        except BaseException as error:
            if not isinstance(error, MemberLost):  # Only the cause of a failure may seem to have stopped.
                self._group.exchange.stop()
            comfy.model_prefetch.cleanup_prefetch_queues()
            raise

    def _intercept_model(self, stack: contextlib.ExitStack, free_bytes: int) -> None:
        _intercept(stack, self._patcher, "get_free_memory", lambda *_: free_bytes)
        _intercept(stack, self._model, "forward", self._run_forward)
        for index, block in enumerate(self._blocks):
            _intercept(stack, block, "forward", functools.partial(self._run_block, index))
        for layer in self._layers:
            _intercept(stack, layer, "forward", functools.partial(_run_checked, _run_layer, layer))
        # An MLP calls this function instead of its last layer. Its kernels are no operations of PyTorch.
        _intercept(stack, comfy.ops, "linear_input_act", _run_fused_layer)
        # The model compiler expects equal allocations in each forward, and its CUDA graphs would omit the exchanges.
        _intercept(stack, comfy.model_prefetch, "malloc_graph_enabled", lambda *_: False)

    def _run_forward(self, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if (options := kwargs.get("transformer_options")) is not None:
            override = functools.partial(_run_checked, attention.override, None, options.get(speed.OVERRIDE))
            kwargs["transformer_options"] = {**options, speed.OVERRIDE: override}
        with tokens.activating(self._group), contextlib.ExitStack() as self._restorers:
            output = tokens.gather(forward(*args, **kwargs))
        if self._undivided_since is None:
            self._undivided_since = time.perf_counter()
        return output

    def _run_block(self, index: int, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Divides the first long argument of the form [batch, tokens, features], unless one is divided already.

        A model may rely on a block that changes this argument in place, so the model must see such a change.
        """
        if tokens.active() is None:  # A ControlNet may call the model's blocks.
            return forward(*args, **kwargs)
        if any(map(tokens.is_divided, (*args, *kwargs.values()))):
            return self._run_divided(index, forward, (args, kwargs))
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        if any(map(tokens.is_divided, tensors)):
            return self._run_divided(index, forward, (args, kwargs))
        x = next((each for each in tensors if each.ndim == 3 and each.shape[1] >= MIN_TOKENS), None)
        if x is None:
            return forward(*args, **kwargs)
        self.value_count += x.numel()
        if isinstance(x, Divided) or _has_one_owner(x):
            self._restorers.callback(_restore, [_divide_in_place(x)])
            return self._run_divided(index, forward, (args, kwargs))
        copy = tokens.divide(x, 1)
        call = tree_map_only(torch.Tensor, lambda each: copy if each is x else each, (args, kwargs))
        result = self._run_divided(index, forward, call)
        if all(x.stride()):  # No block can change an expanded tensor.
            x.copy_(tokens.gather(copy))
        return result

    def _run_divided(self, index: int, forward: Callable[..., Any], call: Call) -> Any:
        if self._undivided_since is not None:
            self._group.exchange.bus.synchronize()  # The GPU may still compute a ControlNet.
            self.undivided_seconds += time.perf_counter() - self._undivided_since
            self._undivided_since = None
        if self._check is None:
            return forward(*call[0], **call[1])
        return self._check.run(index, self._blocks[index], forward, call)


def _intercept(stack: contextlib.ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Until the stack ends, wrapper gets each call, with the original function as its first argument."""
    attributes = vars(owner)
    own = attributes.get(name, _MISSING)
    attributes[name] = functools.partial(wrapper, getattr(owner, name))
    if own is _MISSING:
        stack.callback(attributes.pop, name)
    else:
        stack.callback(attributes.update, {name: own})


def _run_checked(function: Callable[..., Any], layer: object, /, *args: Any, **kwargs: Any) -> Any:
    """Runs a layer or an attention, under the block check if this step has it."""
    group = tokens.active()
    if group is None or group.run_outside is None:
        return function(*args, **kwargs)
    return group.run_outside((function.__name__, getattr(layer, "out_features", None)), layer, function, (args, kwargs))


def _check_operation(check: BlockCheck, op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if op.overloadpacket is torch.ops.aten.empty_like:  # Its values are arbitrary.
        return rules.dispatch(op, args, kwargs)
    return check.run_outside(op, None, lambda *args, **kwargs: rules.dispatch(op, args, kwargs), (args, kwargs))


def _has_one_owner(tensor: torch.Tensor) -> bool:
    """Returns False if it has views. Its storage has one reference from it, and one from the storage's own object."""
    has_views = torch._C._storage_Use_Count(tensor.untyped_storage()._cdata) > 2
    return not has_views and tensor._use_count() == 1 and not weakref.getweakrefcount(tensor)


def _divide_in_place(tensor: Any) -> weakref.ref[Any]:
    """Turns a whole tensor into a divided one, for all variables that hold it. It keeps its old values for _restore."""
    whole = tokens.divide(tokens.gather(tensor), 1)
    torch.utils.swap_tensors(tensor, whole)
    tensor.original = whole
    return weakref.ref(tensor)


def _restore(references: list[weakref.ref[Any]]) -> None:
    """An input of the forward outlasts it. swap_tensors refuses a tensor with a weak reference, so that is taken."""
    if (tensor := references.pop()()) is not None:
        torch.utils.swap_tensors(tensor, vars(tensor).pop("original"))


def _run_layer(forward: Callable[..., Any], x: Any, *args: Any, **kwargs: Any) -> Any:
    """Gives a linear layer plain tokens, so that quantised weights, LoRAs and offloading need no rules."""
    if tokens.active() is None or not (isinstance(x, Divided) or args or kwargs):
        return forward(x, *args, **kwargs)
    if not tokens.is_divided(x) or x.axis == x.ndim - 1 or not tokens.is_everywhere(x):
        x, args, kwargs = tokens.gather((x, args, kwargs))
        return forward(x, *args, **kwargs)

    def localise(value: Any) -> Any:
        """Returns this member's part of an operand that has a row for each token, such as a residual."""
        if not isinstance(value, torch.Tensor):
            return value
        if isinstance(value, Divided):
            if (value.runs, value.axis, value.ndim) == (x.runs, x.axis, x.ndim):
                return value.local
            value = tokens.gather(value)
        axis = x.axis - x.ndim
        spans_tokens = value.ndim >= -axis and value.shape[axis] == x.shape[axis]
        return tokens.select_own(value, axis, x.runs) if spans_tokens else value

    output = forward(x.local, *map(localise, args), **{name: localise(value) for name, value in kwargs.items()})
    if output is NotImplemented:  # A combined layer declines in this way.
        return output
    if not isinstance(output, torch.Tensor):
        raise Refused("one of its linear layers returns no tensor")
    return Divided(output, x.axis, x.runs)


def _run_fused_layer(function: Callable[..., Any], layer: Any, x: Any, *args: Any, **kwargs: Any) -> Any:
    return _run_checked(_run_layer, layer, functools.partial(function, layer), x, *args, **kwargs)
