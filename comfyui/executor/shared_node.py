# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides for each sampling of one node whether the partners share its steps. The node may belong to any pack."""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

import nodes

from ..comfy_internals.host import provenance
from ..comfy_internals.host.call_cache import Call
from ..node_outputs.calls import keys, model_state, pack_code
from ..node_outputs.calls.keys import NoKey
from ..node_outputs.outputs.tracer import Tracer
from ..prompts import graph
from ..scheduler import events
from ..scheduler.placement.division import MIN_TOKENS, Team
from ..scheduler.queued import Queued, Running
from ..scheduler.reasons import Reason
from ..scheduler.state import State
from ..shared_forward import patches, samplings
from ..shared_forward.models import Models, identify_controls, is_control
from ..workers.planning import catalog, sources
from ..workers.planning.tokens import TOKEN_SIDE
from ..workers.protocol import payload
from .driver.dispatcher import Dispatcher
from .partner_link import Partners
from .patched_rows import Patch, PatchedRows
from .shared_rows import SharedRows
from .shared_steps import Record, SharedSampling
from .shared_tokens import SharedTokens

log = logging.getLogger("distorch")

T = TypeVar("T")

# A GPU needs about as long for two smaller rows as for one. No forecast knows the size of a pack's faces or tiles.
MIN_PIXELS = 512 * 512
USUAL_DOWNSCALE_RATIO = 8


class StaysWhole(Exception):
    """Its text is a clause on why ComfyUI computes one sampling alone."""


class SharedNode:
    """The call handler of one sampler's node. Only ComfyUI's execution thread uses it."""

    def __init__(self, dispatcher: Dispatcher, tracer: Tracer, item: Queued, node: str, team: Team) -> None:
        self.first: SharedSampling | None = None  # Its first sampling, if the partners were offered that one.
        self.is_divided = False  # At least one step was.
        self.has_replaced_partner = False  # ComfyUI has computed some of its partners' part.
        self.has_whole_steps = False  # A repetition may divide steps that were whole.
        self._partners = Partners(dispatcher, tracer, node, team)
        self._tracer = tracer
        self._item = item
        self._node = node
        self._name = graph.describe_node(item.prompt, node)
        self._models: Models | None = None  # It is set while the node runs, unless they cannot be compared.
        self._is_own = True  # The node has only ComfyUI's code.
        self._count = 0  # Of its samplings.
        self._whole_reason = ""  # A clause on why the latest whole sampling was whole.
        self._is_on_trial = False
        self._patched: PatchedRows | None = None  # Its latest sampling with a patch.

    @property
    def team(self) -> Team:
        return self._partners.team

    @contextlib.contextmanager
    def running(self, outputs: Sequence[list[Any]], is_own: bool) -> Iterator[None]:
        """Surrounds the node. outputs are those of its Plan.model_links."""
        self._is_own = is_own
        self._partners.has_left = False  # ComfyUI runs a node again after it has expanded.
        self._patched = None
        self._partners.begin()
        whole = None
        trial = None
        try:
            with self._explaining():
                self._models = Models(self._tracer, outputs)
            yield
            whole = self._explain_whole()
            trial = self._patched.describe_trial() if self._patched else None
        finally:
            self._models = None  # ComfyUI frees a model only after its last reference.
            if self._patched and trial is None:  # After Cancel or an error, the partner finishes no trial.
                trial = events.PatchTrial(self._patched.patch.node, is_covered=self._patched.is_divided)
            self._partners.end(events.SharingEnded(self.team, is_divided=self.is_divided, whole=whole, trial=trial))

    def _explain_whole(self) -> events.Whole | None:
        """A detailer without a face makes no step, and may find one in the next Run."""
        if self._count:
            return events.Whole(self._whole_reason, self._is_on_trial) if self._whole_reason else None
        if self._partners.dispatcher.query(lambda core: core.running and core.running.pace.count_done(self._node)):
            return events.Whole(Reason.PACKS_SAMPLER(node=self._name, code="a loop of its own"))
        return events.Whole(Reason.HAS_NOT_SAMPLED(node=self._name), is_temporary=True)

    def handle(self, call: Call, record: Record = lambda call, run: run(call)) -> Any:
        """record surrounds the sampling only after its description, because its wrapper would count as a patch."""
        if call.method != keys.SAMPLING:
            return call.run()
        offered = None
        if _has_steps(call):
            self._count += 1
            with self._explaining():
                offered = self._offer(call, self._models) if self._models else None
        if offered is None:
            return record(call, Call.run)
        sampling, is_unchanged = offered
        self.first = sampling if self._count == 1 else self.first
        try:
            return sampling.run(call, record, is_unchanged)
        finally:
            self._conclude(sampling)

    def _offer(self, call: Call, models: Models) -> tuple[SharedSampling, Callable[[], bool]] | None:
        """Returns the sampling and the result of _watch_callback. It returns None after the loss of the partners."""
        guider = call.args[0]
        arguments = keys.bind(call).arguments
        self._check_size(guider.model_patcher.model, arguments["latent_image"])
        is_picked, has_obstacle = self._ask(lambda each: (self._node in each.wanted, bool(each.partner_obstacle)))
        if self._partners.has_left or has_obstacle and not is_picked:
            self.has_whole_steps = True
            return None
        options = getattr(guider, "model_options", guider.model_patcher.model_options)
        index = models.find_index(guider.model_patcher, options)
        if index is None or not self._is_own and models.have_changed():
            raise StaysWhole(Reason.CHANGES_MODEL(node=self._name))
        self._check_sampler(guider, arguments["sampler"])
        sampling = self._make_sampling(guider, options, arguments["sigmas"], models, is_picked)
        if obstacle := sampling.find_obstacle(guider):
            raise StaysWhole(obstacle)
        is_unchanged = _watch_callback(call, models)
        self._partners.offer(models.identity, payload.encode(samplings.pack(call, models, index), "a sampling"))
        return sampling, is_unchanged

    def _ask(self, read: Callable[[Running], T]) -> T:
        def read_running(core: State) -> T:
            assert core.running is not None
            return read(core.running)

        return self._partners.dispatcher.query(read_running)

    def _check_size(self, model: Any, latent: Any) -> None:
        """The size decides instead of a measured time, so that a picked image repeats."""
        shape = keys.list_parts(latent)[0].shape
        ratio = getattr(model.latent_format, "spacial_downscale_ratio", USUAL_DOWNSCALE_RATIO)
        pixels = math.prod(shape[2:]) * ratio**2
        lacks_tokens = self.team.divides_tokens and len(shape) > 3 and pixels < MIN_TOKENS * TOKEN_SIDE**2
        if lacks_tokens or not self._is_own and shape[0] * pixels < MIN_PIXELS:
            raise StaysWhole(Reason.SMALL_SAMPLING(node=self._name))

    def _check_sampler(self, guider: Any, sampler: Any) -> None:
        """A pack's loop may change the model between two steps."""
        if name := patches.find_batch_dependent_class(guider.model_patcher.model):
            raise StaysWhole(Reason.COUPLED_ROWS(patch=f"the model {name}"))
        classes = (*type(guider).__mro__, *type(sampler).__mro__)
        function = getattr(sampler, "sampler_function", None)
        has_own_loop = patches.is_of_pack(function) and not pack_code.only_hands_over_model(function)
        for code in (*filter(pack_code.is_of_pack, classes), *([function] if has_own_loop else [])):
            raise StaysWhole(Reason.PACKS_SAMPLER(node=self._name, code=provenance.describe_unknown(code)))

    def _make_sampling(
        self, guider: Any, options: dict[str, Any], sigmas: Any, models: Models, is_picked: bool
    ) -> SharedSampling:
        suspects = patches.list_suspects(guider.model_patcher, options)
        divides_tokens = self.team.divides_tokens
        refused = {path: each for path, each in suspects.items() if not patches.is_comparable(path, each)}
        if refused or suspects and divides_tokens:
            raise StaysWhole(Reason.UNSHAREABLE_PATCH(node=self._name_maker(refused or suspects)))
        if divides_tokens:
            return SharedTokens(self._item, self._partners)
        if not suspects:  # Two calls for each step would make many tiles slow.
            return SharedRows(self._partners, keeps_rounding=self._is_own or is_picked)
        made = [[part["digest"], part["tensors"]] for part in models.identity["made"]]
        origin = graph.digest([made, sorted(map(str, suspects))])
        values = graph.digest([models.identity["made"], models.identity["patches"], self._name_code(), sigmas.tolist()])
        return PatchedRows(Patch(self._name_maker(suspects), origin, values, self._is_own), self._partners)

    def _name_code(self) -> list[str]:
        """Returns the digests of the code behind a model, because a stored trial must not outlast an update."""
        plan = self._item.plan
        makers = graph.ancestors(plan.prompt, [source for source, _ in plan.model_links[self._node]])
        classes = (nodes.NODE_CLASS_MAPPINGS[plan.prompt[node]["class_type"]] for node in (*makers, self._node))
        return sources.digest_code(frozenset(map(catalog.find_class_pack, classes)))

    def _name_maker(self, found: patches.Patches) -> str:
        """Names the last node before the sampler that returns a MODEL, and comes from the source of some patches."""
        plan = self._item.plan
        origins = set(map(patches.name_source, found.values())) - {""}
        for node in reversed(graph.ancestors(plan.prompt, [source for source, _ in plan.model_links[self._node]])):
            layers = pack_code.list_node_code(nodes.NODE_CLASS_MAPPINGS[plan.prompt[node]["class_type"]])
            if "MODEL" in plan.classes[node].outputs and origins.intersection(map(patches.name_source, layers[-1:])):
                return graph.describe_node(plan.prompt, node)
        return patches.describe(found)

    def _conclude(self, sampling: SharedSampling) -> None:
        self.is_divided |= sampling.is_divided
        self.has_replaced_partner |= sampling.has_replaced_partner
        self.has_whole_steps |= sampling.has_whole_steps
        self._patched = sampling if isinstance(sampling, PatchedRows) else self._patched
        if isinstance(sampling, PatchedRows) and sampling.has_whole_steps:
            if sampling.refusal or not sampling.is_divided:
                self._whole_reason = sampling.refusal or Reason.PATCH_ON_TRIAL(node=sampling.patch.node)
                self._is_on_trial = not sampling.refusal
        elif not (sampling.is_divided or sampling.has_replaced_partner or sampling.has_whole_steps):
            self._whole_reason = Reason.NO_DIVISION()

    @contextlib.contextmanager
    def _explaining(self) -> Iterator[None]:
        """Keeps the cause of an error, which must not fail a node that ComfyUI can compute."""
        try:
            yield
        except StaysWhole as error:
            self._whole_reason = str(error)
        except NoKey as error:
            self._whole_reason = Reason.NO_KEY(node=self._name, cause=error)
        except Exception as error:  # Another pack's guider may have any attributes.
            log.debug("distorch: cannot share this sampling", exc_info=True)
            self._whole_reason = Reason.NO_KEY(node=self._name, cause=f"a value that cannot be read ({error!r:.100})")


def _has_steps(call: Call) -> bool:
    """A sampler with a denoise of 0 has no sigmas. A pack's guider may pass other arguments."""
    with contextlib.suppress(Exception):
        return len(keys.bind(call).arguments["sigmas"]) > 1
    return True


def _watch_callback(call: Call, models: Models) -> Callable[[], bool]:
    """Returns a test for each step. A pack's callback may change a model, such as its padding from some step on."""
    if not patches.is_of_pack(keys.bind(call).arguments["callback"]):
        return lambda: True
    controls = list(filter(is_control, model_state.list_reachable([call.args[0].original_conds])))
    before = models.identify_settings(), identify_controls(controls)
    return lambda: before == (models.identify_settings(), identify_controls(controls))
