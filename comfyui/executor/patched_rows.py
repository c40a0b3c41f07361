# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides the steps of a model whose patch may combine rows or keep state, once all its steps have passed a trial.

In a trial, ComfyUI computes a step whole, and uses only that result. The partner then computes each part alone, and
compares the outputs. ComfyUI never waits for that, so the partner may finish after the prompt.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from ..node_outputs.calls import model_settings, model_state
from ..node_outputs.outputs import description
from ..node_outputs.variables import labels
from ..prompts import graph
from ..scheduler import events
from ..scheduler.reasons import Reason
from ..shared_forward import patches, state, steps
from ..shared_forward.row_proofs import RowProof, TriedStep, UnreadVerdict
from .partner_link import Partners, Unusable
from .shared_rows import SharedRows
from .shared_steps import Outputs, Part, Step

log = logging.getLogger("distorch")

DIGEST_CHARACTERS = 16
MAX_UNSENT_BYTES = 1 << 30  # Of the trials that wait for the partner. A later Run tries the steps beyond this limit.


class Patch(NamedTuple):
    node: str  # Its description for the user.
    origin: str  # A digest of the nodes that have made the model. A refusal holds for all samplings of that model.
    values: str  # A digest of its present values, its code and the sampling's sigmas.
    will_recur: bool  # The same sampling is likely to come again. Each of a detailer's faces has another size.


class PatchedRows(SharedRows):
    DIVIDES_BATCH = False  # A patch may choose a mask or a weight by an image's index, with a small and local effect.

    def __init__(self, patch: Patch, partners: Partners) -> None:
        super().__init__(partners, keeps_rounding=False)
        self.patch = patch
        self._unsent: dict[str, bytes] = {}  # By the digest of a step: its trial, until the partner has a job.
        self._proof = RowProof()  # The first step chooses it.
        self._was_complete = False  # At that step.
        self._required: set[str] = set()
        self._equal_variables: dict[str, str] = {}  # See TriedStep.
        self._latest_verdict: dict[tuple[bool, bytes], tuple[bool, dict[str, str]]] = {}  # See _compare_verdict.
        self._patch_state = ""  # From before the first whole step.
        self._modules: Any = None  # Their attributes after that step.

    @property
    def refusal(self) -> str:
        """A clause, once the patch has failed a trial."""
        return state.row_proofs.explain_refusal(self.patch.origin)

    def describe_trial(self) -> events.PatchTrial:
        if self.refusal:
            return events.PatchTrial(self.patch.node)
        is_covered = self._required <= self._proof.passed | self._partners.tried_steps
        return events.PatchTrial(self.patch.node, is_covered, self._links[0].predict_last_verdict())

    def find_obstacle(self, guider: Any) -> str:
        return self.refusal

    def _end(self, cause: Unusable) -> None:
        if cause.written_variable:
            clause = Reason.WRITES_VARIABLE(node=self.patch.node, variable=cause.written_variable)
            cause = Unusable(clause, cause.culprit)
        super()._end(cause)

    def _sample(self, guider: Any, *args: Any) -> torch.Tensor:
        try:
            latent = super()._sample(guider, *args)
            if self._modules is not None and self._modules != self._read(_identify_modules, guider.model_patcher):
                self._refuse(Reason.KEEPS_STATE(node=self.patch.node))
            self._try(self._read_verdicts)
            if not self.refusal:
                self._proof.required = frozenset(self._required)
            return latent
        finally:  # The first step of a cancelled sampling may have read the last verdicts.
            self._unsent.clear()
            if self._proof.is_complete != self._was_complete:
                state.row_proofs.save()

    def _divide(self, step: Step, parts: tuple[Part, Part]) -> Outputs:
        name = graph.digest([self.patch.origin, self.patch.values, repr([_outline_step(step), parts])])
        if not self._required:
            self._proof = state.row_proofs.use(name)
            self._was_complete = self._proof.is_complete
        name = name[:DIGEST_CHARACTERS]
        self._required.add(name)
        self._try(self._read_verdicts)
        if self._proof.is_complete and name in self._proof.passed and not self.refusal and not self._has_backlog():
            outputs = super()._divide(step, parts)
            if self._proof.is_complete and not self.has_replaced_partner:
                return outputs
            self.has_replaced_partner = False  # The proof may not cover ComfyUI's variables, so that step is repeated.
        self.has_whole_steps = True
        if self.refusal:
            return step.compute()
        outputs = self._compute_whole(step)
        if not self.refusal and (self.patch.will_recur or self._proof.required is not None):
            self._try(lambda: self._request_trial(name, step, parts, outputs))
        return outputs

    def _has_backlog(self) -> bool:
        """A divided step would wait behind the trials of the node's earlier steps."""
        return bool(self._links[0].predict_last_verdict())

    def _send(self, sent: steps.Rows) -> bool:
        """Each step is observed, because a patch may read a variable only in some of them."""
        self._links[0].send(steps.ObservedRows(**sent, is_observed=True))
        return True

    def _receive(self, latents: list[torch.Tensor]) -> Outputs:
        outputs = super()._receive(latents)
        self._proof.note_variables(self._links[0].list_read_variables())
        return outputs

    def _compute_whole(self, step: Step) -> Outputs:
        self._patch_state = self._patch_state or self._read(self._describe_state, step)
        outputs = step.compute()
        if self._read(self._describe_state, step) != self._patch_state:  # The GPU still computes meanwhile.
            self._refuse(Reason.KEEPS_STATE(node=self.patch.node))
        self._modules = self._modules or self._read(_identify_modules, self._guider.model_patcher)
        return outputs

    def _request_trial(self, name: str, step: Step, parts: tuple[Part, Part], outputs: Outputs) -> None:
        """The trial is encoded at once, because a guidance function may change the outputs in place."""
        link = self._links[0]
        tried = self._partners.tried_steps
        has_job = link.find_job()
        self._read_verdicts()  # An earlier job has ended before this one began, so no step is tried twice.
        unsent_bytes = link.count_unsent_bytes() + sum(map(len, self._unsent.values()))
        if name not in self._proof.passed and name not in tried and unsent_bytes < MAX_UNSENT_BYTES:
            indexes = [part.conditions for part in parts]
            trial = steps.Trial(conditions=step.names, x=step.x, timestep=step.timestep, parts=indexes, outputs=outputs)
            self._unsent[name] = link.encode_trial(trial)
        if has_job:
            for each, encoded in self._unsent.items():
                if each not in self._proof.passed:
                    link.enqueue_trial(TriedStep(each, self._equal_variables), encoded, self._proof)
                    tried.add(each)
            self._unsent.clear()

    def _read_verdicts(self) -> None:
        """Only ComfyUI's present variables can be compared, but a pack may have changed its own since the step.

        So a late verdict does not count if it has read a further one. This sampling then tries that step again.
        """
        while self._proof.unread:
            unread = self._proof.unread.popleft()
            try:
                agrees, read = self._compare_verdict(unread)
            except Unusable:
                self._proof.unread.clear()  # Each further verdict of that job would cost one Run its partner.
                raise
            self._proof.note_variables(read)
            read = {label: digest for label, digest in read.items() if not labels.is_outside_packs(label)}
            self._equal_variables.update(read)
            if not agrees:
                self._refuse(Reason.MIXES_ROWS(node=self.patch.node))
            # A complete proof is stored, but a refusal is not.
            if not self.refusal and read.items() <= unread.step.equal_variables.items():
                self._proof.passed.add(unread.step.digest)

    def _compare_verdict(self, unread: UnreadVerdict) -> tuple[bool, dict[str, str]]:
        """Returns whether a step agrees, and the variables that it has read.

        Most verdicts of a sampling are equal. They are compared only once, because the GPU idles meanwhile.
        """
        key = unread.is_from_guest, unread.body
        if key not in self._latest_verdict:
            link = self._links[0]
            self._latest_verdict = {key: (link.read_verdict(unread), link.list_read_variables())}
        return self._latest_verdict[key]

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
