# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides the steps of a model whose patch may combine rows or keep state, once all its steps have passed a trial.

In a trial, ComfyUI computes a step whole, and uses only that result. The partner computes each part alone meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Hashable
from typing import Any, NamedTuple

import torch

from ..node_outputs.calls import model_settings, model_state
from ..node_outputs.outputs import description
from ..scheduler.reasons import Reason
from ..shared_forward import patches, row_proofs, state, steps
from ..shared_forward.row_proofs import RowProof
from .partner_link import Partners
from .shared_rows import Part, SharedRows
from .shared_steps import Outputs, Step

# Two parts take longer than a whole step. Each limit is ComfyUI's wait as a fraction of the sampling. Above the first
# one, the partner gets one part of each step, and above the second one none. A later Run tries the other parts.
WAIT_LIMITS = (0.02, 0.035)
MAX_STEP_WAIT = 2.0  # A partner that is later than so many whole steps is dismissed.


class Patch(NamedTuple):
    node: str  # Its description for the user.
    origin: str  # A digest of the nodes that have made the model. A refusal holds for all samplings of that model.
    values: str  # A digest of its present values, and of the sampling's sigmas.
    will_recur: bool  # The same sampling is likely to come again. Each of a detailer's faces has another size.


class PatchedRows(SharedRows):
    def __init__(self, patch: Patch, partners: Partners) -> None:
        super().__init__(partners)
        self.has_whole_steps = False  # A later Run may divide them, which changes the rounding.
        self.patch = patch
        self._proof: RowProof | None = None  # The first step chooses it.
        self._required: set[Hashable] = set()
        self._total_steps = 0
        self._waited_fraction = 0.0
        self._patch_state = ""  # From before the first whole step.
        self._modules: Any = None  # Their attributes after that step.

    @property
    def refusal(self) -> str:
        """A clause, once the patch has failed a trial."""
        return state.row_proofs.explain_refusal(self.patch.origin)

    def find_obstacle(self, guider: Any) -> str:
        return self.refusal

    def _sample(self, guider: Any, sigmas: torch.Tensor, *args: Any) -> torch.Tensor:
        self._total_steps = max(1, len(sigmas) - 1)
        latent = super()._sample(guider, sigmas, *args)
        if self._modules is not None and self._modules != _identify_modules(guider.model_patcher):
            self._refuse(Reason.KEEPS_STATE(node=self.patch.node))
        if self._proof is not None and not self.refusal:
            self._proof.required = frozenset(self._required)
        return latent

    def _divide(self, step: Step, parts: tuple[Part, Part]) -> Outputs:
        names = {_name_part(step, part): part for part in parts}
        if self._proof is None:
            self._proof = state.row_proofs.use((self.patch.origin, self.patch.values, *names))
        self._required.update(names)
        untried = {name: part for name, part in names.items() if name not in self._proof.passed}
        if self._proof.is_complete and not untried and not self.refusal:
            return super()._divide(step, parts)
        self.has_whole_steps = True
        if self.refusal:
            return step.compute()
        is_worth_trying = self.patch.will_recur or self._proof.required is not None
        count = sum(self._waited_fraction < limit for limit in WAIT_LIMITS) if is_worth_trying else 0
        return self._compute_whole(step, dict(list(untried.items())[:count]))

    def _compute_whole(self, step: Step, tried: dict[Hashable, Part]) -> Outputs:
        trial = steps.Trial(parts=[part.describe(step) for part in tried.values()])
        is_sent = bool(tried) and self._try(lambda: self._send(trial))
        self._patch_state = self._patch_state or self._describe_state(step)
        start = time.perf_counter()
        outputs = step.compute()
        if self._describe_state(step) != self._patch_state:  # The GPU still computes meanwhile.
            self._refuse(Reason.KEEPS_STATE(node=self.patch.node))
        self._modules = self._modules or _identify_modules(self._guider.model_patcher)
        if is_sent:
            outputs[-1].flatten()[0].item()  # It waits for the GPU.
            self._try(lambda: self._compare(step, outputs, tried, time.perf_counter() - start))
        return outputs

    def _compare(self, step: Step, whole: Outputs, tried: dict[Hashable, Part], step_seconds: float) -> None:
        expected = [(part.images, index) for part in tried.values() for index in part.conditions]
        start = time.perf_counter()
        outputs = self._links[0].receive(MAX_STEP_WAIT * step_seconds, 0.0, is_trial=True)
        self._waited_fraction += (time.perf_counter() - start) / (step_seconds * self._total_steps)
        self._check_shapes(outputs, [step.x[images] for images, _ in expected])
        dtype = step.model.manual_cast_dtype or step.model.get_dtype()
        for (images, index), output in zip(expected, outputs):
            if not row_proofs.agree(step.x[images], whole[index][images], output.to(step.x.device), dtype):
                self._refuse(Reason.MIXES_ROWS(node=self.patch.node))
        assert self._proof is not None
        self._proof.passed.update(() if self.refusal else tried)

    def _describe_state(self, step: Step) -> str:
        """Covers the guidance functions too, because a patch may leave them a value."""
        return description.describe_state(patches.list_suspects(self._guider.model_patcher, step.options))

    def _refuse(self, clause: str) -> None:
        state.row_proofs.refuse(self.patch.origin, clause)


def _name_part(step: Step, part: Part) -> Hashable:
    """The shapes of the conditions decide whether ComfyUI gives a patch all rows in one batch."""

    def outline(condition: dict[str, Any]) -> Any:
        inputs = {name: getattr(each, "cond", None) for name, each in condition["model_conds"].items()}
        shapes = {name: tuple(each.shape) for name, each in inputs.items() if isinstance(each, torch.Tensor)}
        return shapes, {name: value if type(value) in (float, tuple) else "" for name, value in condition.items()}

    conditions = [list(map(outline, listed or ())) for listed in step.conds]
    return repr([step.timestep.tolist(), tuple(step.x.shape), step.names, conditions, part])


def _identify_modules(patcher: Any) -> Any:
    """Returns something that changes when a patch stores a value in a module of the model, or in one of its own."""
    model = patcher.model
    suspects = patches.list_suspects(patcher, patcher.model_options)
    own = (each for each in model_state.list_reachable(suspects.values()) if isinstance(each, torch.nn.Module))
    roots = [model.diffusion_model, *(each for each in own if each is not model)]
    members = (item for root in roots for module in root.modules() for item in vars(module).items())
    public = (value for name, value in members if model_settings.is_public(name))
    return model_state.identify([list(value.values()) if type(value) is dict else value for value in public])
