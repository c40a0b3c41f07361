# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides the steps of a model whose patch may combine rows or keep state, once all its steps have passed a trial.

In a trial, ComfyUI computes a step whole, and uses only that result. The partner computes each part alone meanwhile.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from ..node_outputs.calls import model_settings, model_state
from ..node_outputs.outputs import description
from ..prompts import graph
from ..scheduler.reasons import Reason
from ..shared_forward import patches, row_proofs, state, steps
from ..shared_forward.row_proofs import RowProof
from .partner_link import Partners, Unusable
from .shared_rows import SharedRows
from .shared_steps import Outputs, Part, Step

log = logging.getLogger("distorch")

# Two parts take longer than a whole step. Each limit is ComfyUI's wait as a fraction of the node's expected time. Above
# the first one, the partner gets one part of each step, and at the second one no wait continues.
WAIT_LIMITS = (0.02, 0.04)
DIGEST_CHARACTERS = 16
JOINING_FRACTION = 0.25  # Of the second limit. A later Run tries the steps before a partner has joined.


class Patch(NamedTuple):
    node: str  # Its description for the user.
    origin: str  # A digest of the nodes that have made the model. A refusal holds for all samplings of that model.
    values: str  # A digest of its present values, its code and the sampling's sigmas.
    will_recur: bool  # The same sampling is likely to come again. Each of a detailer's faces has another size.


class PatchedRows(SharedRows):
    DIVIDES_BATCH = False  # A patch may choose a mask or a weight by an image's index, with a small and local effect.

    def __init__(self, patch: Patch, partners: Partners, node_seconds: float) -> None:
        """node_seconds is the expected time of the sampler's node."""
        super().__init__(partners, keeps_rounding=False)
        self.patch = patch
        self._wait_limits = [limit * node_seconds for limit in WAIT_LIMITS]
        self._proof = RowProof()  # The first step chooses it.
        self._was_complete = False  # At that step.
        self._required: set[str] = set()
        self._patch_state = ""  # From before the first whole step.
        self._modules: Any = None  # Their attributes after that step.

    @property
    def refusal(self) -> str:
        """A clause, once the patch has failed a trial."""
        return state.row_proofs.explain_refusal(self.patch.origin)

    def find_obstacle(self, guider: Any) -> str:
        return self.refusal

    def _end(self, cause: Unusable) -> None:
        if cause.written_variable:
            clause = Reason.WRITES_VARIABLE(node=self.patch.node, variable=cause.written_variable)
            cause = Unusable(clause, cause.culprit)
        super()._end(cause)

    def _sample(self, guider: Any, *args: Any) -> torch.Tensor:
        latent = super()._sample(guider, *args)
        if self._modules is not None and self._modules != self._read(_identify_modules, guider.model_patcher):
            self._refuse(Reason.KEEPS_STATE(node=self.patch.node))
        if not self.refusal:
            self._proof.required = frozenset(self._required)
        if self._proof.is_complete != self._was_complete:
            state.row_proofs.save()
        return latent

    def _divide(self, step: Step, parts: tuple[Part, Part]) -> Outputs:
        outline = _outline_step(step)
        names = {graph.digest(repr([outline, part]))[:DIGEST_CHARACTERS]: part for part in parts}
        if not self._required:
            self._proof = state.row_proofs.use(graph.digest([self.patch.origin, self.patch.values, *names]))
            self._was_complete = self._proof.is_complete
        self._required.update(names)
        untried = {name: part for name, part in names.items() if name not in self._proof.passed}
        if self._proof.is_complete and not untried and not self.refusal:
            outputs = super()._divide(step, parts)
            if self._proof.is_complete and not self.has_replaced_partner:
                return outputs
            self.has_replaced_partner = False  # The proof may not cover ComfyUI's variables, so that step is repeated.
            untried = {}
        self.has_whole_steps = True
        if self.refusal:
            return step.compute()
        return self._compute_whole(step, dict(list(untried.items())[: self._count_tried_parts()]))

    def _send(self, sent: steps.Rows) -> bool:
        """Each step is observed, because a patch may read a variable only in some of them."""
        self._links[0].send(steps.Trial(parts=[sent]))
        return True

    def _receive(self, latents: list[torch.Tensor]) -> Outputs:
        outputs = super()._receive(latents)
        self._proof.note_variables(self._links[0].list_read_variables())
        return outputs

    def _count_tried_parts(self) -> int:
        if not self.patch.will_recur and self._proof.required is None:
            return 0
        count = sum(self._partners.trial_seconds < limit for limit in self._wait_limits)
        return min(1, count) if self._proof.has_been_late else count

    def _compute_whole(self, step: Step, tried: dict[str, Part]) -> Outputs:
        is_sent = bool(tried) and self._try(lambda: self._send_trial(step, tried))
        self._patch_state = self._patch_state or self._read(self._describe_state, step)
        outputs = step.compute()
        if self._read(self._describe_state, step) != self._patch_state:  # The GPU still computes meanwhile.
            self._refuse(Reason.KEEPS_STATE(node=self.patch.node))
        self._modules = self._modules or self._read(_identify_modules, self._guider.model_patcher)
        if is_sent:
            outputs[-1].flatten()[0].item()  # It waits for the GPU.
            self._try(lambda: self._compare(step, outputs, tried))
        return outputs

    def _send_trial(self, step: Step, tried: dict[str, Part]) -> bool:
        if has_joined := self._wait(self._links[0].join, JOINING_FRACTION):
            self._links[0].send(steps.Trial(parts=[part.describe(step) for part in tried.values()]))
        return has_joined

    def _wait(self, wait: Callable[[float], bool], fraction: float = 1.0) -> bool:
        """Gives a function the seconds that remain of a fraction of the limit, and counts its time."""
        start = time.perf_counter()
        has_arrived = wait(fraction * self._wait_limits[-1] - self._partners.trial_seconds)
        self._partners.trial_seconds += time.perf_counter() - start
        return has_arrived

    def _compare(self, step: Step, whole: Outputs, tried: dict[str, Part]) -> None:
        link = self._links[0]
        if not self._wait(link.answers_within):
            self._proof.has_been_late = True
            return
        expected = [index for part in tried.values() for index in part.conditions]
        outputs = self._check_shapes(link.receive(math.inf, 0.0), [step.x] * len(expected))
        self._proof.note_variables(link.list_read_variables())
        dtype = step.model.manual_cast_dtype or step.model.get_dtype()
        for index, output in zip(expected, outputs):
            compared = step.x, whole[index], output.to(step.x.device)
            others = (whole[each] for each, listed in enumerate(step.conds) if listed and each != index)
            is_mixed = any(row_proofs.is_mixed(*compared, other, dtype) for other in others)
            if is_mixed or not row_proofs.agree(*compared, dtype):
                self._refuse(Reason.MIXES_ROWS(node=self.patch.node))
        self._proof.passed.update(() if self.refusal else tried)

    def _describe_state(self, step: Step) -> str:
        """Covers the guidance functions too, because a patch may leave them a value."""
        return description.describe_state(patches.list_suspects(self._guider.model_patcher, step.options))

    def _read(self, describe: Callable[[Any], Any], value: Any) -> Any:
        """Returns None after an error. A patch may hold any object, and that must not fail the prompt."""
        try:
            return describe(value)
        except Exception:
            log.debug("distorch: cannot describe the state of a patch", exc_info=True)
            self._refuse(Reason.UNSHAREABLE_PATCH(node=self.patch.node))
        return None

    def _refuse(self, clause: str) -> None:
        state.row_proofs.refuse(self.patch.origin, clause)


def _outline_step(step: Step) -> list[Any]:
    """Returns what a step has in common with all others for which its trial holds.

    The shapes of the conditions decide whether ComfyUI gives a patch all rows in one batch. It also counts which inputs
    are equal, because a patch that mixes equal rows changes nothing.
    """
    tensors: list[torch.Tensor] = []

    def outline_tensor(tensor: torch.Tensor) -> Any:
        tensors.append(tensor)
        equal = (index for index, each in enumerate(tensors) if each is tensor or _are_equal(each, tensor))
        return tuple(tensor.shape), next(equal)

    def outline(condition: dict[str, Any]) -> Any:
        inputs = {name: getattr(each, "cond", None) for name, each in condition["model_conds"].items()}
        outlines = {name: outline_tensor(each) for name, each in inputs.items() if isinstance(each, torch.Tensor)}
        return outlines, {name: value if type(value) in (float, tuple) else "" for name, value in condition.items()}

    conditions = [list(map(outline, listed or ())) for listed in step.conds]
    return [step.timestep.tolist(), tuple(step.x.shape), step.names, conditions]


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    return first.shape == second.shape and first.equal(second.to(first))


def _identify_modules(patcher: Any) -> Any:
    """Returns something that changes when a patch stores a value in a module of the model, or in one of its own."""
    model = patcher.model
    suspects = patches.list_suspects(patcher, patcher.model_options)
    own = (each for each in model_state.list_reachable(suspects.values()) if isinstance(each, torch.nn.Module))
    roots = [model.diffusion_model, *(each for each in own if each is not model)]
    members = (item for root in roots for module in root.modules() for item in vars(module).items())
    public = (value for name, value in members if model_settings.is_public(name))
    return model_state.identify([list(value.values()) if type(value) is dict else value for value in public])
