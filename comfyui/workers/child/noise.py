# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives a worker the random numbers of ComfyUI's GPU, so that a seed makes the same image on every GPU.

Ancestral and SDE samplers draw noise on the GPU. CUDA divides a draw among its threads, so a large tensor's values
depend on the GPU's size. The generator's state does not, and so ComfyUI can repeat a draw from that state.
Another kind of device cannot read that state. It gets the seed, and for each later draw the state that it has returned.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import comfy.model_management
import torch

from ...comfy_internals.host import provenance
from ...node_outputs.outputs import results
from ..protocol import gpu_choice
from ..protocol.messages import RANDOM_FUNCTIONS

# These draw a number for each weight, only to round it.
ROUNDING_MODULES = ("comfy.float", "comfy_kitchen")
# These draw example inputs while they compile a kernel, and then restore the generator.
COMPILER_MODULES = ("torch._", "triton")
# ComfyUI's function of this name adds 1 to its seed if the latent is on the CPU.
SAMPLER_FACTORY = "default_noise_sampler"
SEED_LIMIT = 1 << 64


class Drawn(NamedTuple):
    values: torch.Tensor  # They are contiguous. The same kind of device fills any tensor's memory in this order.
    state: torch.Tensor  # The generator has this state after the draw.


class _Counterpart(NamedTuple):
    """The states of a generator after its latest draw."""

    own_state: torch.Tensor
    state: torch.Tensor  # On ComfyUI's kind of device.


# It takes the function, the shape, the type, and a state or a seed.
Ask = Callable[[str, list[int], torch.dtype, torch.Tensor | int], Drawn]


class UnknownDraw(RuntimeError):
    def __init__(self) -> None:
        super().__init__("it draws random numbers on the GPU in a way that ComfyUI's GPU cannot repeat")


class _DefaultGenerator:
    """The global generator of a device."""

    def __init__(self, device: torch.device) -> None:
        module = torch if device.type == "cpu" else getattr(torch, device.type)
        self.get_state = module.get_rng_state
        self.set_state = module.set_rng_state
        self.initial_seed = torch.initial_seed  # torch.manual_seed seeds all devices alike.


class NoiseSupply:
    """Only the thread that executes nodes uses it."""

    def __init__(self, ask: Ask, allows_unknown_draws: bool = False, comfyuis_kind: str = "") -> None:
        """allows_unknown_draws is for a child that computes on its CPU. All CPUs divide a draw in the same way.

        comfyuis_kind is the kind of ComfyUI's device. It may be empty if that is this process's kind.
        """
        self._ask = ask
        self._allows_unknown_draws = allows_unknown_draws
        self._device = comfy.model_management.get_torch_device()
        self._is_other_kind = comfyuis_kind not in ("", gpu_choice.find_kind(self._device.type))
        self._serves_cpu = self._is_other_kind and comfyuis_kind == "cpu"
        self._counterparts: dict[Any, _Counterpart] = {}  # By generator. Only the default one outlasts a node.
        # ComfyUI's CPU would add these to the generators' seeds. It lacks those of packs, which may have any such rule.
        self._cpu_offsets: dict[Any, int] = {}
        self._has_packs_seed = False  # A pack has chosen the global seed, perhaps by such a rule too.
        self._generator_class = torch.Generator
        self._default = _DefaultGenerator(self._device)
        # It has the state of each watched generator after its latest known draw.
        self._states: dict[Any, torch.Tensor] = {}
        # Both GPUs have given the same numbers for these functions, counts and dtypes, so ComfyUI is not asked again.
        self._equal_draws: set[tuple[str, int, torch.dtype]] = set()

    @contextlib.contextmanager
    def supplying(self) -> Iterator[None]:
        """Surrounds a node. Raises UnknownDraw if that node has used a generator of the GPU in another way."""
        replacements: dict[str, Any] = {"Generator": self._make_generator_class()}
        replacements["manual_seed"] = self._check_before(torch.manual_seed)
        for function in RANDOM_FUNCTIONS:
            for name in (function, f"{function}_like"):
                replacements[name] = self._wrap(function, getattr(torch, name))
        originals = {name: getattr(torch, name) for name in replacements}
        self._states = {self._default: self._default.get_state()}
        vars(torch).update(replacements)
        try:
            yield
            for generator in self._states:
                self._read_known_state(generator)
        finally:
            vars(torch).update(originals)
            self._states = {}
            self._cpu_offsets = {}
            self._counterparts = {each: kept for each, kept in self._counterparts.items() if each is self._default}

    def read_generators(self) -> results.Generators:
        """Returns the states of the global generators, in a form that ComfyUI's kind of device can continue from."""
        states = results.read_generators()
        if not self._is_other_kind:
            return states
        own_state = self._default.get_state()
        known = self._counterparts.get(self._default)
        # After a draw that ComfyUI has not repeated, no state of its device corresponds. The seed then stands in.
        start: bytes | int = self._default.initial_seed()
        if known and torch.equal(known.own_state, own_state) and not self._is_newly_seeded(self._default, own_state):
            start = known.state.numpy().tobytes()
        shared = {name: state for name, state in states.items() if name == "cpu" or name != self._device.type}
        return {**shared, results.COUNTERPART: (own_state.numpy().tobytes(), start)}

    def _check_before(self, seed: Callable[[int], Any]) -> Callable[[int], Any]:
        """A new seed would hide an unknown draw."""

        @functools.wraps(seed)
        def check_and_seed(*args: Any, **kwargs: Any) -> Any:
            self._read_known_state(self._default)
            self._has_packs_seed = _is_called_by_pack()
            return seed(*args, **kwargs)

        return check_and_seed

    def _make_generator_class(self) -> type:
        real_class = self._generator_class

        def create(_: type, device: Any = "cpu") -> torch.Generator:
            generator = real_class(device)
            if torch.device(device).type == self._device.type and not _is_called_by(
                *ROUNDING_MODULES, *COMPILER_MODULES
            ):
                self._states[generator] = generator.get_state()
                caller = sys._getframe(1).f_code
                if self._serves_cpu and provenance.find_file_origin(caller.co_filename) != provenance.PACK:
                    self._cpu_offsets[generator] = int(caller.co_name == SAMPLER_FACTORY)
            return generator

        members = {
            "__call__": create,
            "__instancecheck__": lambda _, value: isinstance(value, real_class),
            "__getattr__": lambda _, name: getattr(real_class, name),
        }
        watching: type = type("Watching", (type,), members)("Generator", (), {})
        return watching

    def _wrap(self, function: str, original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        @functools.wraps(original)
        def draw(*args: Any, **kwargs: Any) -> torch.Tensor:
            if _is_called_by(*COMPILER_MODULES):
                return original(*args, **kwargs)
            generator = kwargs.get("generator") or self._default
            before = self._read_known_state(generator)
            result = original(*args, **kwargs)
            if result.device.type == self._device.type and not _is_called_by(*ROUNDING_MODULES):
                if self._serves_cpu and generator is self._default and (self._has_packs_seed or _is_called_by_pack()):
                    raise UnknownDraw
                replace = self._replace_by_seed if self._is_other_kind else self._replace_values
                replace(function, result, generator, before)
            # On a CPU, the generator that torch.manual_seed returns is the default one.
            known = self._default if generator is torch.default_generator else generator
            if known in self._states:
                self._states[known] = known.get_state()
            return result

        return draw

    def _replace_values(self, function: str, result: torch.Tensor, generator: Any, before: torch.Tensor) -> None:
        """Continues the generator from ComfyUI's state, which needs the same kind of device."""
        signature = (function, result.numel(), result.dtype)
        if signature in self._equal_draws:
            return
        drawn = self._ask(function, list(result.shape), result.dtype, before)
        own_values = result.as_strided(result.shape, drawn.values.stride())
        values = drawn.values.to(result.device)
        if torch.equal(own_values, values) and torch.equal(generator.get_state(), drawn.state):
            self._equal_draws.add(signature)
        own_values.copy_(values)
        generator.set_state(drawn.state)

    def _replace_by_seed(self, function: str, result: torch.Tensor, generator: Any, before: torch.Tensor) -> None:
        """Follows a generator with its counterpart on ComfyUI's kind of device, which begins from the same seed."""
        if not result.is_contiguous():  # The kinds of devices fill such a tensor in different orders.
            raise UnknownDraw
        ask = functools.partial(self._ask, function, list(result.shape), result.dtype)
        is_default = generator is self._default
        if is_default and self._serves_cpu:  # ComfyUI has only one global generator, which also draws the first noise.
            drawn = ask(torch.get_rng_state())
            torch.set_rng_state(drawn.state)
        elif self._serves_cpu and generator not in self._cpu_offsets:
            raise UnknownDraw
        else:
            counterpart = self._counterparts.get(generator)
            if self._is_newly_seeded(generator, before):
                drawn = ask((generator.initial_seed() + self._cpu_offsets.get(generator, 0)) % SEED_LIMIT)
            elif counterpart is not None and torch.equal(counterpart.own_state, before):
                drawn = ask(counterpart.state)
            elif is_default and counterpart is None:  # It has no seed, so ComfyUI's numbers are arbitrary too.
                return
            else:
                raise UnknownDraw
            self._counterparts[generator] = _Counterpart(generator.get_state(), drawn.state)
        result.copy_(drawn.values)

    def _is_newly_seeded(self, generator: Any, state: torch.Tensor) -> bool:
        return torch.equal(state, self._generator_class(self._device).manual_seed(generator.initial_seed()).get_state())

    def _read_known_state(self, generator: Any) -> torch.Tensor:
        """Returns a generator's state. Raises UnknownDraw if it has advanced since its latest known draw or seed."""
        state: torch.Tensor = generator.get_state()
        if generator in self._states and not torch.equal(state, self._states[generator]):
            if not self._allows_unknown_draws and not self._is_newly_seeded(generator, state):
                raise UnknownDraw
        return state


def _is_called_by_pack() -> bool:
    """Returns whether the caller's caller is another pack's code."""
    return provenance.find_file_origin(sys._getframe(2).f_code.co_filename) == provenance.PACK


def _is_called_by(*prefixes: str) -> bool:
    """Returns whether the caller's caller is in a module whose name has one of some prefixes."""
    return str(sys._getframe(2).f_globals.get("__name__")).startswith(prefixes)
