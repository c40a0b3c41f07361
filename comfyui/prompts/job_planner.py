# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plans a prompt whose models an agent can load. It imports nothing of ComfyUI.

The plan covers the samplers of those models, the later nodes that use such models, and all nodes that these need. A
split model computes these nodes with distorch's loaders, and a worker runs them with the user's.

Where a node cannot run in a child, ComfyUI sends the first data that follows from it. A plan is only a guess: if
it is wrong, the inputs of the child's nodes differ from ComfyUI's, and their results are not used.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import re
from collections.abc import Collection, Container, Iterable
from typing import Any, NamedTuple, Protocol

from . import forwards, graph, guests, moves, settings, sizes
from .graph import Node, Prompt, ancestors, links
from .moves import Move
from .plan import (
    INPUT_NODE,
    LOADER_PREFIX,
    Mode,
    NodeClass,
    Plan,
    find_cluster_node,
    is_chained,
    make_stand_in,
    replace_loader,
)

PARALLEL_STEPS = {"DistorchParallelSteps", "DistorchStepParallelSampler"}
TENSOR_TYPES = {"LATENT", "IMAGE", "MASK", "CONDITIONING", "SIGMAS", "AUDIO", "AUDIO_ENCODER_OUTPUT"}
DATA_TYPES = {*TENSOR_TYPES, "INT", "FLOAT", "STRING", "BOOLEAN", "COMBO", "VHS_VIDEOINFO"}
LIGHT_TYPES = {"NOISE", "VIDEO"}  # objects that hold no model
ADDED_MODEL_TYPES = {"CONTROL_NET", "MODEL_PATCH"}  # their weights join a recorded model's deployment
WEIGHT_TYPES = {"MODEL", "CLIP", "VAE", "CLIP_VISION", "UPSCALE_MODEL", "LATENT_UPSCALE_MODEL", *ADDED_MODEL_TYPES}
CONDITIONING_MODEL_TYPES = {"CONTROL_NET", "GLIGEN"}  # A CONDITIONING holds these models.
ENCODING_TYPES = {"CONDITIONING", "CLIP_VISION_OUTPUT"}  # A model computes them, and they may count as holding it.
RESULT_TYPES = {"LATENT", "IMAGE", "AUDIO", "VIDEO"}
MERGING_CLASSES = re.compile("lora|merge", re.IGNORECASE)  # matches the nodes that change the weights of a MODEL
COUNTERS = re.compile("seed|index")  # the names of inputs that change with each prompt and not its duration
LOOP_TYPE = re.compile("FLOW_CONTROL|LIST_CONTROL|LOOP")  # links the beginning of a loop to its end
MAX_OWN_MODEL_BYTES = 1 << 30  # A node that is not replaced and loads larger files stays in ComfyUI.
FAILS_IN_CHILD = "fails in the child process"


class Catalog(Protocol):
    def classify(self, name: str) -> NodeClass: ...

    def measure_models(self, node: Node) -> int:
        """Returns the bytes of the model files that a node names, other than LoRAs."""

    def describe_host(self) -> moves.Host: ...


def _classify(catalog: Catalog, node: Node) -> NodeClass:
    kind = catalog.classify(node["class_type"])
    return kind if kind.is_pure_for is None or kind.is_pure_for(node) else dataclasses.replace(kind, is_pure=False)


class _Model(NamedTuple):
    """A model that a value holds."""

    loader: str
    type: str


class JobPlanner:
    offered: frozenset[str] = frozenset()  # See guests.divide.

    def __init__(
        self,
        prompt: Prompt,
        outputs: list[str],
        catalog: Catalog,
        mode: Mode,
        found: dict[str, Move],
        failing: Container[str],
        remote: dict[str, dict[str, tuple[str, ...]]],
        keeps_loaders: bool = False,
    ) -> None:
        """remote has the result of moves.find_remote_files for each loader that lacks a file, including LoRAs.

        With keeps_loaders, the child runs the user's own loaders, so they need no replacement. A loader that another
        pack has wrapped still stays, because no key covers what that pack does to the weights.
        """
        self.keeps_loaders = keeps_loaders
        self.remote = remote
        self.failing = failing
        self.prompt, self.catalog, self.mode = graph.drop_disabled_branches(prompt), catalog, mode
        self.moves = {node: move for node, move in found.items() if move.node}
        if keeps_loaders:
            unwrapped = ((node, move) for node, move in found.items() if not move.is_wrapped)
            self.moves = {node: dataclasses.replace(move, node=None, name_output=None) for node, move in unwrapped}
        self.staying = {node: move.obstacle for node, move in found.items() if node not in self.moves}
        self.classes = {node: _classify(catalog, value) for node, value in prompt.items()}
        self.order = ancestors(self.prompt, outputs)
        self.needed = set(ancestors(self.prompt, outputs, self.is_lazy))
        self.sockets: dict[str, set[int]] = collections.defaultdict(set)  # the used ones, by node
        self.digests: dict[str, str] = {}
        self.taken: dict[str, frozenset[_Model]] = {}  # by node: the models in its inputs
        self.sizes: dict[str, int] = {}  # of the local model files that a node names
        self.samplers: dict[str, None] = {}  # an ordered set
        self.sampled: set[str] = set()
        self.looped: dict[str, str] = {}  # the nodes in or after one of ComfyUI's loops, with its first node
        self.local_encoders: set[str] = set()  # the loaders of text encoders that are not replaced
        self.inputs: dict[str, str] = {}  # nodes whose data ComfyUI must send, with the reason
        self.blocked: dict[str, str] = {}  # nodes whose outputs a child cannot have, with the reason
        for node, value in prompt.items():
            for source, socket in links(value).values():
                self.sockets[source].add(socket)
            self.trace(node)
        for_sampling = (self.prompt[node] for node in ancestors(self.prompt, self.samplers))
        self.sampling_links = {link for value in for_sampling for link in links(value).values()}
        for node in self.order:
            if node in self.looped:
                self.blocked[node] = f"{graph.describe_node(self.prompt, self.looped[node])} begins a loop"
            else:
                self.place(node)

    @functools.cached_property
    def after_impure(self) -> set[str]:
        """The impure nodes and their descendants."""
        return graph.find_dependents(self.prompt, self.order, lambda node: not self.classes[node].is_pure)

    @functools.cached_property
    def after_optional_sampler(self) -> set[str]:
        """The samplers that run only if a lazy node asks for them, and their descendants."""
        return graph.find_dependents(self.prompt, self.order, (self.samplers.keys() - self.needed).__contains__)

    def is_lazy(self, node: str) -> bool:
        return self.classes[node].is_lazy and not graph.find_branch(self.prompt, node)

    def is_on_cluster(self, loader: str) -> bool:
        return loader in self.moves or self.prompt[loader]["class_type"].startswith(LOADER_PREFIX)

    def is_loader(self, node: str) -> bool:
        outputs = set(self.classes[node].outputs)
        only_loads = not self.taken[node] and bool(outputs) and outputs <= WEIGHT_TYPES
        return only_loads or self.is_on_cluster(node) or node in self.staying or self.sizes[node] > 0

    def type_of(self, node: str, socket: int) -> str:
        """Nodes with a variable number of outputs declare fewer than they have."""
        outputs = self.classes[node].outputs
        return outputs[socket] if socket < len(outputs) else "*"

    def find_models(self, node: str, socket: int) -> frozenset[_Model]:
        """Returns the models that an output may hold. An unknown type, such as a pipe, may hold all of its node's."""
        kind, taken = self.type_of(node, socket), self.taken[node]
        if kind == "CONDITIONING" and any(model.type in CONDITIONING_MODEL_TYPES for model in taken):
            return frozenset(model for model in taken if model.type in (*CONDITIONING_MODEL_TYPES, "VAE"))
        if kind in DATA_TYPES or kind in LIGHT_TYPES:
            return frozenset()
        if kind in ("CLIP", "VAE"):
            taken = frozenset(model for model in taken if model.type == kind)
        elif kind == "MODEL":
            taken = frozenset(model for model in taken if model.type != "CLIP")
        is_new = self.is_loader(node) and all(model.type != kind for model in taken)
        return taken | {_Model(node, kind)} if is_new else taken

    def find_diffusion_loaders(self, node: str) -> frozenset[str]:
        return frozenset(model.loader for model in self.taken[node] if model.type == "MODEL")

    def identify_loader(self, node: str) -> str:
        return self.digests[node]

    def is_sampler(self, node: str) -> bool:
        outputs = set(self.classes[node].outputs)
        has_types = self.find_diffusion_loaders(node) and outputs & {"LATENT", "IMAGE"}
        return bool(has_types) and not is_bundle(self.prompt[node], outputs)

    def trace(self, node: str) -> None:
        """Records a node's digest, its models and its relation to the samplers."""
        value, sources = self.prompt[node], links(self.prompt[node])
        linked = {name: [self.digests[source], socket] for name, (source, socket) in sources.items()}
        self.digests[node] = graph.digest([value["class_type"], {**value["inputs"], **linked}])
        self.taken[node] = frozenset().union(*(self.find_models(*link) for link in sources.values()))
        self.sizes[node] = 0 if self.is_on_cluster(node) else self.catalog.measure_models(value)
        if self.is_sampler(node):
            self.samplers[node] = None
        if node in self.samplers or any(source in self.sampled for source, _ in sources.values()):
            self.sampled.add(node)
        starts = [self.looped[source] for source, _ in sources.values() if source in self.looped]
        if starts or self.classes[node].begins_loop:
            self.looped[node] = starts[0] if starts else node

    def has_only_data(self, node: str) -> bool:
        types = {self.type_of(node, socket) for socket in self.sockets[node]}
        holds_models = any(self.find_models(node, socket) for socket in self.sockets[node])
        return not holds_models and all(kind in DATA_TYPES or kind == "*" or "MATCHTYPE" in kind for kind in types)

    def place(self, node: str) -> None:
        """Records whether a node is replaced in the child, and by what."""
        outputs, name = set(self.classes[node].outputs), graph.describe_node(self.prompt, node)
        is_local_loader = self.is_loader(node) and not self.is_on_cluster(node) and not self.taken[node]
        if is_local_loader and outputs == {"CLIP"}:
            self.local_encoders.add(node)
            return
        can_be_sent = node not in self.sampled and self.has_only_data(node)
        if can_be_sent and not self.taken[node] and self.prompt[node]["class_type"] in self.failing:
            kind = self.classes[node]
            self.classes[node] = dataclasses.replace(kind, obstacle=kind.obstacle or FAILS_IN_CHILD)
        reason = self.find_own_obstacle(node, is_local_loader)
        reason = f"{name} {reason}" if reason else self.find_blocked_input(node)
        local = sorted(model.loader for model in self.taken[node] if not self.is_on_cluster(model.loader))
        if not reason and can_be_sent and local:
            # ComfyUI has the model on its GPU already, so it computes the node if it may.
            encoders = [loader for loader in local if loader in self.local_encoders]
            if encoders or node not in self.after_impure:
                reason = f"{graph.describe_node(self.prompt, (encoders or local)[0])} loads a model in ComfyUI"
        if reason:
            (self.inputs if can_be_sent else self.blocked)[node] = reason

    def find_own_obstacle(self, node: str, is_local_loader: bool) -> str:
        if self.sizes[node] > MAX_OWN_MODEL_BYTES or is_local_loader and "MODEL" in self.classes[node].outputs:
            return self.staying.get(node) or "loads a model in ComfyUI"
        if (
            self.moves
            and node in self.samplers
            and any(self.find_models(node, socket) for socket in self.sockets[node])
        ):
            return "passes its model on, so it would sample twice if the other PC were lost"
        if any((node, socket) in self.sampling_links for socket in self.classes[node].local_sockets):
            return "has an output that only ComfyUI can read"
        if self.classes[node].needs_own_weights:
            return "generates text, which only the GPUs of this PC do"
        return "" if node in self.moves else self.classes[node].obstacle

    def find_blocked_input(self, node: str) -> str:
        """A lazy node may choose another input of the same type."""
        sources = list(links(self.resolve_constants(node) if node in self.moves else self.prompt[node]).values())
        others = {self.type_of(*link) for link in sources if link[0] not in self.blocked and self.is_lazy(node)}
        return next(
            (
                self.blocked[link[0]]
                for link in sources
                if link[0] in self.blocked and self.type_of(*link) not in others
            ),
            "",
        )

    def is_target(self, node: str) -> bool:
        if node not in self.sampled or node not in self.needed or node in self.blocked:
            return False
        uses_cluster = any(self.is_on_cluster(model.loader) for model in self.taken[node])
        if uses_cluster and RESULT_TYPES.intersection(self.classes[node].outputs):
            return True
        return self.is_lazy(node) and node in self.after_optional_sampler

    def make_child_node(self, node: str) -> Node:
        if node in self.inputs or node in self.blocked:
            return make_stand_in(INPUT_NODE, reason=self.inputs.get(node) or self.blocked[node])
        if self.keeps_loaders and node in self.moves:
            return self.resolve_constants(node)
        return replace_loader(self.prompt, node, self.moves)

    def find_shareable(self, child_prompt: Prompt) -> dict[str, frozenset[int]]:
        """Returns the nodes whose outputs ComfyUI may send.

        Another PC encodes a text itself, so that its image does not depend on the prompts that ComfyUI ran before.
        """
        computed_there: set[str] = set()
        for node, value in child_prompt.items():
            sources = (source for source, _ in links(value).values())
            if self.mode is Mode.OTHER_PCS and (node in self.moves or not computed_there.isdisjoint(sources)):
                computed_there.add(node)
        allowed = (node for node in child_prompt if node not in computed_there or node in self.sampled)
        used: dict[str, set[int]] = collections.defaultdict(set)
        for value in child_prompt.values():
            for source, socket in links(value).values():
                used[source].add(socket)
        return {node: frozenset(used[node]) for node in allowed if self.has_only_data(node)}

    def changes_weights(self, node: str) -> bool:
        """Returns whether a node changes the weights of a diffusion model on the cluster, or loads more for it."""
        outputs = set(self.classes[node].outputs)
        if "MODEL" in outputs:
            return bool(self.find_diffusion_loaders(node) and MERGING_CLASSES.search(self.prompt[node]["class_type"]))
        return self.is_on_cluster(node) and bool(outputs & ADDED_MODEL_TYPES)

    def describe_sizes(self) -> list[Any]:
        """Returns the class of each node and the inputs that affect its duration: whole numbers other than counters."""
        linked = (item for node in self.order for item in links(self.prompt[node]).items())
        counters = {source for name, (source, _) in linked if COUNTERS.search(name)}

        def describe(node: str) -> list[Any]:
            inputs = self.prompt[node]["inputs"]
            sizes = {
                name: value for name, value in inputs.items() if isinstance(value, int) and not COUNTERS.search(name)
            }
            return [self.prompt[node]["class_type"], inputs.get("sampler_name"), node in counters or sizes]

        return list(map(describe, self.order))

    def find_fallback_obstacle(self) -> str:
        """Names a node that would keep the cluster's model after the loss of a PC, or returns ""."""
        for node in self.order:
            name, outputs = graph.describe_node(self.prompt, node), self.classes[node].outputs
            if self.classes[node].begins_loop or any(map(LOOP_TYPE.search, outputs)):
                return f"{name} begins a loop"
            if is_chained(self.prompt[node]):
                return f"{name} takes its model from a latent"
        return ""

    def takes_tensor(self, node: str) -> bool:
        return any(self.type_of(*link) in TENSOR_TYPES for link in links(self.prompt[node]).values())

    def list_used_types(self, node: str) -> set[str]:
        return {self.type_of(node, socket) for socket in self.sockets[node]}

    def is_transforming(self, node: str) -> bool:
        has_result = not self.list_used_types(node).isdisjoint(("MASK", *RESULT_TYPES))
        return has_result and self.takes_tensor(node) and not self.classes[node].is_output

    def is_likely_costly(self, node: str) -> bool:
        kind = self.classes[node]
        if node in self.samplers:
            return True
        only_passes = kind.is_lazy or is_bundle(self.prompt[node], set(kind.outputs))
        return bool(self.taken[node]) and not only_passes and not kind.is_output and self.may_compute(node)

    def is_adoptable(self, node: str) -> bool:
        kind = self.classes[node]
        if node in self.samplers:
            return True
        uses_replaced = any(model.loader in self.moves for model in self.taken[node])
        may_compute = node in self.sampled or self.may_compute(node)
        return uses_replaced and may_compute and not kind.is_lazy and not kind.is_output

    def list_used_models(self, node: str) -> frozenset[tuple[str, str]]:
        """Returns the models that a node computes with or saves. A value of an unknown type may only be data."""
        if self.is_likely_costly(node):
            return self.taken[node]
        sources = links(self.prompt[node]).values() if self.classes[node].is_output else ()
        return frozenset().union(*(self.find_models(*link) for link in sources if self.type_of(*link) in WEIGHT_TYPES))

    def list_sharing(self, in_job: Collection[str]) -> list[tuple[str, str]]:
        """Returns each costly node of a pack with a node outside the job that gets one of its models.

        The costly node may change that model, and ComfyUI's copy would lack the change.
        """
        users = {model: node for node in self.order if node not in in_job for model in self.list_used_models(node)}
        costly = (node for node in in_job if not self.classes[node].is_builtin and self.is_likely_costly(node))
        return sorted((node, users[model]) for node in costly for model in self.taken[node] if model in users)

    def list_showing(self, adoptable: Collection[str]) -> list[str]:
        """Returns the packs' output nodes that ComfyUI must run too."""
        return sorted(node for node in adoptable if self.classes[node].is_output and not self.classes[node].is_builtin)

    def find_adoption_obstacle(self, in_job: Collection[str], adoptable: Collection[str]) -> str:
        """Returns a clause on a costly node of the job that ComfyUI must run too, or ""."""
        describe = functools.partial(graph.describe_node, self.prompt)
        for node in self.list_showing(adoptable):
            return f"{describe(node)} shows or saves its result"
        sharing = ((node, user) for node, user in self.list_sharing(in_job) if node in adoptable)
        return next((f"{describe(node)} shares a model with {describe(user)}" for node, user in sharing), "")

    def may_compute(self, node: str) -> bool:
        """Returns False for a node that only patches its models or passes them on. A patch may encode an image."""
        kinds = self.list_used_types(node)
        has_data = any(not self.find_models(node, socket) for socket in self.sockets[node]) or bool(
            kinds & ENCODING_TYPES
        )
        return (
            has_data
            or "MODEL" in kinds
            and any(self.type_of(*link) == "VAE" for link in links(self.prompt[node]).values())
        )

    def resolve_constants(self, node: str) -> Node:
        """Returns a loader with links only to computed values. It omits those that only place memory."""
        inputs = {}
        for name, given in self.prompt[node]["inputs"].items():
            if (value := graph.read_constant(self.prompt, node, name)) is not None:
                inputs[name] = value
            elif graph.is_link(given) and not settings.places_memory(name):
                inputs[name] = given
        return make_stand_in(self.prompt[node]["class_type"], **inputs)

    def explain_loaders(self, nodes: Iterable[str]) -> str:
        """Returns a clause on the first of some loaders that the agent cannot replace, or ""."""
        obstacles = ((node, self.moves[node].obstacle) for node in nodes)
        return next((f"{graph.describe_node(self.prompt, node)} {clause}" for node, clause in obstacles if clause), "")

    def needs_model(self, node: str) -> bool:
        return bool(self.taken[node]) or self.is_loader(node) or self.sizes[node] > 0

    def find_direct_obstacle(self, child_prompt: Prompt, inputs: dict[str, str]) -> str:
        """Returns a clause on why a child cannot run a job with the user's loaders, or "".

        Run on must repeat that job's image. ComfyUI can compute an input before that job only if it needs no model.
        """
        if node := find_cluster_node({node: self.prompt[node] for node in child_prompt}):
            return f"{graph.describe_node(self.prompt, node)} uses the cluster"
        for node in child_prompt:
            for file, pcs in self.remote.get(node, {}).items():
                return f"{file} is only on {' and '.join(pcs)}"
            if (node in self.moves or node in self.local_encoders) and self.classes[node].obstacle:
                return f"{graph.describe_node(self.prompt, node)} {self.classes[node].obstacle}"
        return next((reason for node, reason in inputs.items() if self.needs_model(node)), "")

    def plan(self) -> Plan:
        enabled = set(self.order)
        samplers = [node for node in self.samplers if node in enabled]
        obstacle = next((self.blocked[node] for node in samplers if node in self.blocked and node in self.needed), "")
        loaders = {node: frozenset(filter(self.is_on_cluster, self.find_diffusion_loaders(node))) for node in samplers}
        loaders = {node: found for node, found in loaders.items() if found}
        if not loaders:
            return Plan(obstacle=obstacle if self.mode is not Mode.EXPLICIT else "", staying=self.staying)
        diffusion = sorted(frozenset().union(*loaders.values()))
        targets = [] if self.mode is Mode.EXPLICIT else list(filter(self.is_target, self.order))
        if self.moves and (reason := self.find_fallback_obstacle()):
            targets, obstacle = [], f"{reason}, which cannot return to ComfyUI's models"
        nodes = {node: self.make_child_node(node) for node in self.order}
        child_prompt = {node: nodes[node] for node in ancestors(nodes, targets)}
        loaders = {
            node: found for node, found in loaders.items() if node in child_prompt and node not in self.blocked
        } or loaders
        files = frozenset(map(self.identify_loader, diffusion))
        work = forwards.SamplerWork(self.prompt, self.classes, loaders)
        conditions = max(map(work.count_conditions, loaders))
        busiest = max(loaders, key=lambda node: work.count_forwards(node) * work.count_steps(node))
        remote_loaders = [node for node in self.order if node in self.moves and node in self.remote]
        outputs = ((node, socket) for node, sockets in list(self.sockets.items()) for socket in sockets)
        unused = (
            (node, socket)
            for node in self.sampled
            for socket in set(range(len(self.classes[node].outputs))) - self.sockets[node]
        )
        inputs = {
            node: self.inputs[node] for node in ancestors(child_prompt, targets, self.is_lazy) if node in self.inputs
        }
        users_loaders = {node: self.resolve_constants(node) for node in child_prompt if node in self.moves}
        shareable = self.find_shareable(child_prompt)
        job = {**child_prompt, **users_loaders}
        measure = self.catalog.measure_models
        division = guests.divide(job, targets, self.classes, users_loaders, shareable, measure, self.offered)
        with_local_files = [node for node in users_loaders if self.moves[node].needs_local_file]
        in_job = [node for node, value in child_prompt.items() if value["class_type"] != INPUT_NODE]
        adoptable = set(filter(self.is_adoptable, in_job))
        direct_obstacle = self.find_direct_obstacle(child_prompt, inputs)
        return Plan(
            mode=self.mode,
            digests=self.digests,
            classes=self.classes,
            objects=frozenset(link for link in outputs if self.find_models(*link)),
            unused_objects=frozenset(link for link in unused if self.find_models(*link)),
            samplers=frozenset(samplers),
            sampled=frozenset(self.sampled),
            moves=self.moves,
            loaders=loaders,
            files=files,
            weights=frozenset(self.digests[node] for node in self.order if self.changes_weights(node)),
            shape=graph.digest([sorted(files), conditions, self.describe_sizes()]),
            steps=sum(map(work.count_steps, loaders)),
            forwards_per_step=work.count_forwards(busiest),
            steps_at_once=2 if any(_enables_parallel_steps(self.prompt[node]) for node in self.order) else 1,
            is_video=sizes.has_video(self.prompt, loaders),
            child_prompt=child_prompt,
            targets=tuple(targets),
            shareable=shareable,
            inputs=inputs,
            key=graph.digest([self.mode.name, [[node, self.digests[node]] for node in child_prompt], *self.remote]),
            obstacle=obstacle if self.mode is not Mode.EXPLICIT else "",
            adoptable=frozenset(adoptable),
            transforming=frozenset(filter(self.is_transforming, in_job)),
            users_loaders=users_loaders,
            direct_obstacle=direct_obstacle or self.find_adoption_obstacle(set(in_job), adoptable),
            guest_inputs=division.inputs,
            guest_obstacle=self.explain_loaders(with_local_files) or division.obstacle,
            unlisted_node=division.unlisted_node,
            consent_node=division.consent_node,
            agent_obstacle=self.explain_loaders(node for node in (*diffusion, *self.moves) if node in self.moves),
            remote_files={file: pcs for node in remote_loaders for file, pcs in self.remote[node].items()},
            remote_loaders=frozenset(remote_loaders),
            staying=self.staying,
        )


def is_bundle(node: Node, outputs: set[str]) -> bool:
    """Returns whether a node with a sampler's types only packs or unpacks a pipe.

    A pipe may carry a seed, as rgthree's Context does. Unlike a sampler, that node has no setting of its own.
    """
    passes_numbers = "INT" in outputs and all(map(graph.is_link, node["inputs"].values()))
    sampling_inputs = "sigmas" if passes_numbers else "steps|seed|sigmas"
    return "MODEL" in outputs and not any(re.search(sampling_inputs, name) for name in node["inputs"])


def _enables_parallel_steps(node: Node) -> bool:
    return node["class_type"] in PARALLEL_STEPS and bool(node["inputs"].get("enabled", True))
