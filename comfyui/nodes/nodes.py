# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The nodes."""

from __future__ import annotations

import functools
import logging
import urllib.parse
from collections.abc import Callable
from typing import TypeVar

from . import gantt
from ..cluster import same
from ..cluster.endpoint import state as endpoint_state
from . import CATEGORY, local_demo
from . import state as nodes_state
from ..cluster.endpoint import causal_loading, coded_state, exclusion, namesakes, outage
from ..split_model.forwards import outcome
from ..split_model.models import diffusion
from ..split_model.recording import loading, storage
from ..cluster.endpoint import precision as precisions
from ..cluster.cluster import ANY, DEMO, NOTHING, USUAL, list_named, memory_size, seconds, size
from ..errors import ClusterError, NeedsLocalModel, shown

WORKLOAD = "DISTORCH_WORKLOAD"
GB = 1 << 30  # as virtual VRAM is given in everywhere
DTYPES = diffusion.DTYPES
STABLE, ONE = "stable", "one"  # values of the input numerics
# The routes of all GPUs together set these. See prompts/sharing.py.
HIDDEN_REPLICA_INPUTS = {
    "mixes_numerics": ("BOOLEAN", {}),
    "has_single_forwards": ("BOOLEAN", {}),
}

log = logging.getLogger("distorch")

T = TypeVar("T")


def wait_for_files(attempt: Callable[[], T], names: list[str]) -> T:
    """Returns the result of attempt, which is repeated during an outage. names has the files that it may need.

    A mistyped name waits for no PC. A file that only another PC has waits for that PC, however long it has been off.
    """

    def attempt_and_name_pc():
        try:
            return attempt()
        except ClusterError as e:
            if e.code != "not_found" or e.details.get(outage.HAS_WAITED):
                raise
            holders = {name: pcs for name in names if (pcs := endpoint_state.remote_files.find_holders_in_any_folder(name))}
            if not holders:
                raise
            places = ", and ".join(f"{name} is only on {' and '.join(pcs)}" for name, pcs in holders.items())
            needed = sorted({pc for pcs in holders.values() for pc in pcs})
            raise ClusterError(f"{places}: {e}", e.code, {**e.details, outage.NEEDED_PCS: needed}) from None

    def needs_pc(e: ClusterError) -> bool:
        return e.code != "not_found" or endpoint_state.cluster.has_checked(names)

    return endpoint_state.waiter.retry(attempt_and_name_pc, endpoint_state.cluster.client, needs_pc=needs_pc)


def waits_for_cluster(load):
    """Decorates the function of a node, which is then repeated during an outage."""

    @functools.wraps(load)
    def load_or_wait(self, *args, **inputs):
        names = [value for value in (*args, *inputs.values()) if isinstance(value, str)]
        return wait_for_files(lambda: load(self, *args, **inputs), names)

    return load_or_wait


def choice(*before: str):
    """The menu of deployments and models, as INPUT_TYPES gives it."""
    known = endpoint_state.cluster.listing()
    return ([*before, *known.names()], known.menu_options())


def loader_choice():
    """The loader's menu. It also has the files that run only as recorded graphs."""
    known = endpoint_state.cluster.listing()
    names = [name for name in dict.fromkeys([*known.names(), *known.model_files()]) if name != NOTHING]
    names.sort(key=DEMO.__eq__)  # the first entry is the default, which should be one of the user's models
    # Coordinators recognise an unconnected worker by its menu, so only the page adds the demo model to it.
    local = {"distorch_local_models": [DEMO]} if not names and local_demo.is_needed(DEMO) else {}
    return (names or [NOTHING], {**known.menu_options(), **local})


def placement_inputs() -> dict:
    return {
        "dtype": (
            list(DTYPES),
            {
                "default": "default",
                "advanced": True,
                "tooltip": "The data type to compute in. The default is the model's own, or what ComfyUI would choose for it. It applies to a model, not to an existing deployment.",
            },
        ),
        "virtual_vram_gb": (
            "FLOAT",
            {
                "default": 0.0,
                "min": 0.0,
                "max": 1024.0,
                "step": 0.1,
                "advanced": True,
                "tooltip": "How many GB of the model to offload from the GPU to other memory. With 0, distorch decides.",
            },
        ),
        "allocation": (
            "STRING",
            {
                "default": "",
                "advanced": True,
                "tooltip": "Places the model by hand. For example, den/cuda:0,6gb;den/cpu,* keeps 6 GB on the GPU of the PC den and the rest in its RAM. If empty, distorch decides.",
            },
        ),
    }


def wanted(dtype: str, virtual_vram_gb: float, allocation: str) -> dict:
    """The parts of a deployment's spec that a node's inputs say."""
    if virtual_vram_gb > 0 and allocation.strip():
        raise ClusterError(
            "give virtual VRAM or an allocation string, not both: set virtual_vram_gb to 0 or clear allocation",
            "bad_request",
        )
    out = {}
    if dtype != "default":
        out["dtype"] = dtype
    if virtual_vram_gb > 0:
        out["virtual_vram"] = round(virtual_vram_gb * GB)
    if allocation.strip():
        out["allocation"] = allocation.strip()
    return out


def replica_inputs() -> dict:
    """Returns the inputs of the loaders of diffusion models that control replicas.

    The default of record_apart applies to nodes that are added in the page. It is off in a prompt without the input,
    and in a saved workflow: see web/distorch.js.
    """
    record_apart = (
        "Records each condition and each image of a batch as a graph of its own, so that several PCs can compute them. "
        "It changes the rounding slightly. It does not affect models that run as hand-written graphs."
    )
    numerics = (
        "stable lets whole images run on GPUs that round differently. "
        "one keeps every image identical to that of a single device, and may leave PCs idle."
    )
    run_on = (
        "The only PC or GPU that computes the model, such as attic or den/cuda:1, to repeat an image that ran there. "
        "If empty, distorch decides."
    )
    return {
        "record_apart": ("BOOLEAN", {"default": True, "advanced": True, "tooltip": record_apart}),
        "numerics": ([STABLE, ONE], {"default": STABLE, "advanced": True, "tooltip": numerics}),
        "run_on": ("STRING", {"default": "", "advanced": True, "tooltip": run_on}),
    }


def replica_spec(numerics: str, run_on: str, mixes_numerics: bool = False, has_single_forwards: bool = False) -> dict:
    """Returns the fields of a deployment's spec for the inputs of these names."""
    if numerics not in (STABLE, ONE):
        raise ClusterError(f"numerics {numerics!r} is unknown; use stable or one", "bad_request")
    spec = {"numerics": "any"} if mixes_numerics else {}
    if has_single_forwards:
        spec["objective"] = "latency"
    if numerics == ONE:
        spec["numerics"] = ONE
    if name := run_on.strip():
        if others := exclusion.exclude_all_but(name, endpoint_state.cluster.client().get("/v1/nodes")):
            spec["excludes"] = others
    return spec


class LoadDiffusionModel:
    DESCRIPTION = "Loads a diffusion model on a distorch cluster. Choose a model file, or a deployment (a model that is already loaded). A model file is loaded at the first step, when the image size is known, or at once if a workload is connected."
    CATEGORY, FUNCTION = CATEGORY, "load"
    RETURN_TYPES, RETURN_NAMES = ("MODEL",), ("MODEL",)

    @classmethod
    def INPUT_TYPES(cls):
        return {
            "required": {"model": loader_choice(), **placement_inputs()},
            "optional": {
                "workload": (WORKLOAD, {"tooltip": "The largest image or video to reserve memory for. Without it, the size at the first step is used."}),
                **precisions.inputs(),
                **replica_inputs(),
                **coded_state.inputs(),
                **causal_loading.inputs(),
            },
            "hidden": {"instead_of": ("STRING", {}), **exclusion.INPUTS, **storage.INPUTS, **HIDDEN_REPLICA_INPUTS},  # a file of this ComfyUI, as the coordinator's API gives it
        }

    @classmethod
    def VALIDATE_INPUTS(cls, model):
        return True  # a menu that was read before the cluster came refuses nothing; load does, with the reason

    @classmethod
    def IS_CHANGED(cls, model="", **inputs):
        """What the choice means on the cluster at this moment."""
        try:
            weights = cls.read_revision({"model": model, **inputs})
        except ClusterError:
            return float("nan")  # load runs, and reports the reason
        return f"{weights} {nodes_state.loader_generations.current(model)}"

    @staticmethod
    def read_revision(inputs: dict) -> str:
        """Returns a text that changes when the chosen model comes to mean other weights."""
        model = inputs.get("model", "")
        expected_id = namesakes.identify_replaced_model(model, inputs.get("instead_of", ""))
        return revision(namesakes.check_name(endpoint_state.cluster, model, expected_id))

    @shown
    @waits_for_cluster
    def load(
        self,
        model,
        dtype,
        virtual_vram_gb,
        allocation,
        workload=None,
        instead_of="",
        precision=precisions.EXACT,
        kernels="",
        record_apart=False,
        numerics=STABLE,
        run_on="",
        state_bits=coded_state.OFF,
        causal=False,
        excludes="",
        stored_as="",
        dynamic_vram=False,
        mixes_numerics=False,
        has_single_forwards=False,
    ):
        if local_demo.is_needed(model) and not (instead_of or allocation.strip() or run_on.strip()):
            return (local_demo.load(),)
        options = {**wanted(dtype, virtual_vram_gb, allocation), **precisions.spec_of(precision, kernels)}
        options.update(replica_spec(numerics, run_on, mixes_numerics, has_single_forwards))
        options.update(coded_state.spec_of(state_bits), **exclusion.spec_of(excludes))
        if causal:
            options[causal_loading.FIELD] = True
        if stored_as:
            loaded = self._load_rounded(model, options, instead_of, {"stored_as": stored_as, "dynamic_vram": dynamic_vram})
        else:
            loaded = self._load(model, options, workload, instead_of)
        loaded[0].forms.records_apart = record_apart
        loaded[0].forms.replaces_loader = bool(instead_of)
        if loaded[0].forms.remote is not None:
            nodes_state.loader_generations.track(model, loaded[0].forms)
        return loaded

    def _load_rounded(self, model, options, instead_of, inputs):
        """Loads a file of ComfyUI's folder diffusion_models whose weights ComfyUI would store in another dtype."""
        reference = namesakes.check_name(endpoint_state.cluster, model, namesakes.identify_replaced_model(model, instead_of))
        file = loading.path(endpoint_state.cluster, "diffusion_models", model, reference)
        stored = storage.read(inputs, [file])
        if not stored.changes_model(file):
            return self._load(model, options, None, instead_of)
        same.check(instead_of, file.header)
        return (diffusion.load_unknown(endpoint_state.cluster, file, options, stored),)

    def _load(self, model, options, workload, instead_of):
        reference = namesakes.check_name(endpoint_state.cluster, model, namesakes.identify_replaced_model(model, instead_of))
        name, entry, file = find(reference)
        if instead_of:
            same.check(instead_of, file.header if file else entry or model_of(endpoint_state.cluster.deployment(name)))
        if file is not None:
            if workload:
                log.info("distorch: %s is recorded and placed at its first step, so the workload does not apply", model)
            return (diffusion.load_unknown(endpoint_state.cluster, file, options),)
        if name is not None:
            return (load_deployment(name, options, workload),)
        if entry.get("problem"):
            raise ClusterError(f"model {entry['name']} cannot be used: {entry['problem']}", "bad_request")
        if reference != model:
            if endpoint_state.cluster.model(reference).get("pair"):  # the cluster finds its other half by name
                raise NeedsLocalModel(f"{model} is half of a pair, and your PCs have different files of that name; rename one of them")
            entry = {**entry, "file": model}  # the coordinator compares the copies of this name
        return (diffusion.load_known(endpoint_state.cluster, entry, options, workload),)


def find(choice: str) -> tuple:
    """Returns what an entry of the loader's menu means: a deployment's name, a known family's list entry, or a file
    without a hand-written graph. The other two are None.
    """
    try:
        name, entry = endpoint_state.cluster.find(choice)
    except ClusterError as e:
        file = find_file(choice) if e.code in ("not_found", "bad_request") else None
        if file is None:
            raise
        # The error says nothing about the family. After a coordinator's restart, the file may just have been listed.
        entry = diffusion.find_known(endpoint_state.cluster, file)
        if entry is None:
            return None, None, file
        # The coordinator compares the copies of a name, which it can do only if that name is unambiguous.
        return None, {**entry, "file": choice} if e.code == "not_found" else entry, None
    if entry is not None and (entry.get("problem") or not entry.get("architecture")):
        if file := diffusion.find_unknown(endpoint_state.cluster, entry["id"]):
            return None, None, file
    return name, entry, None


def find_file(choice: str):
    """Returns the diffusion model or checkpoint that a name means, or None. One request searches both folders."""
    try:
        choice = endpoint_state.cluster.check(choice)["id"]
    except ClusterError as e:
        if e.code == "not_found":
            return None
        if e.code != "bad_request":  # a short name may be ambiguous only among files of other kinds
            raise
    return diffusion.find_unknown(endpoint_state.cluster, choice)


def revision(choice: str) -> str:
    """Returns a text that changes whenever an entry of the loader's menu comes to mean other weights."""
    if known := endpoint_state.revisions.check_known(endpoint_state.cluster, "", choice):  # a file without a hand-written graph
        return known
    try:
        return endpoint_state.cluster.revision(choice)
    except ClusterError:
        name, entry, file = find(choice)
        if name is not None:
            raise
        file_id = entry["id"] if file is None else file.id
        return endpoint_state.revisions.resolve(endpoint_state.cluster, "", choice, lambda: file_id)


def model_of(deployment: dict) -> dict:
    """By id where the coordinator gives one: the name may mean a newer file."""
    return endpoint_state.cluster.model(deployment.get("model_id") or (deployment.get("spec") or {}).get("model", ""))


def load_deployment(name: str, options: dict, workload):
    asked = options.pop("precision", precisions.EXACT)  # a new loader has one before its user chooses the deployment
    is_causal = options.pop(causal_loading.FIELD, False)
    if options or workload:
        raise ClusterError(
            f"deployment {name} is already loaded, so dtype, virtual VRAM, allocation, kernels, numerics, run_on, state_bits and workload do not apply to it: reset these inputs, or choose the model file instead",
            "bad_request",
        )
    found = endpoint_state.cluster.deployment(name)
    spec, info = found.get("spec") or {}, model_of(found)
    if is_causal and not causal_loading.is_causal(info, spec):
        raise ClusterError(f"deployment {name} is not causal: deploy it with --causal, or choose the model file instead", "bad_request")
    if (own := spec.get("precision") or precisions.EXACT) != asked:
        log.info("distorch: deployment %s has precision %s, so the loader's %s does not apply", name, own, asked)
    return diffusion.load_deployment(endpoint_state.cluster, name, spec, info)


class Workload:
    DESCRIPTION = "The largest image or video to reserve memory for. Connect it to Load Diffusion Model to load the model before the first step, or to Plan."
    CATEGORY, FUNCTION = CATEGORY, "make"
    RETURN_TYPES, RETURN_NAMES = (WORKLOAD,), ("workload",)

    @classmethod
    def INPUT_TYPES(cls):
        extent = {"min": 16, "max": 16384, "step": 16}
        return {
            "required": {
                "width": ("INT", {"default": 1024, **extent}),
                "height": ("INT", {"default": 1024, **extent}),
                "frames": ("INT", {"default": 1, "min": 1, "max": 4096, "tooltip": "Frames of a video. Use 1 for images."}),
                "text_tokens": ("INT", {"default": 512, "min": 1, "max": 65536}),
                "in_flight": (
                    "INT",
                    {
                        "default": 2,
                        "min": 1,
                        "max": 64,
                        "tooltip": "How many model calls run at the same time. With CFG above 1, each image needs two.",
                    },
                ),
            }
        }

    def make(self, width, height, frames, text_tokens, in_flight):
        words = {"width": width, "height": height, "text_tokens": text_tokens, "batch": 1, "in_flight": in_flight}
        if frames > 1:
            words["frames"] = frames
        return (words,)


class ClusterStatus:
    DESCRIPTION = "Shows the cluster's PCs, models and deployments, and the speed of the last runs."
    CATEGORY, FUNCTION, OUTPUT_NODE = CATEGORY, "show", True
    RETURN_TYPES, RETURN_NAMES = ("STRING",), ("text",)

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {}}

    @classmethod
    def IS_CHANGED(cls):
        return float("nan")

    @shown
    @waits_for_cluster
    def show(self):
        text = status_text()
        return {"ui": {"text": (text,)}, "result": (text,)}


def status_text() -> str:
    client = endpoint_state.cluster.client()
    hello = client.get("/v1")
    lines = [
        f"cluster {hello.get('cluster', '')} at {client.name}, distorch {hello.get('version', '')}, as client {(hello.get('client') or {}).get('name', '')}",
        "",
        "nodes",
    ]
    for n in list_named(client.get("/v1/nodes"), "nodes"):
        lines.append(f"  {n['name']}: {n.get('state', '')}, {n.get('address', '')}")
        for d in n.get("devices") or []:
            if d.get("lost"):
                lines.append(f"    {d.get('name', '')}: no longer used: {d['lost']}")
                continue
            lines.append(
                f"    {d.get('name', '')}: {d.get('model') or d.get('kind', '')}, {memory_size(d.get('memory') or 0)}, {memory_size(d.get('free') or 0)} free; {', '.join(d.get('class') or [])}"
            )
    lines += ["", "models"]
    for m in list_named(client.get("/v1/models"), "models"):
        said = f"; {m['problem']}" if m.get("problem") else ""
        blocks = f", {m['blocks']} blocks" if m.get("blocks") else ""  # a LoRA has none
        lines.append(
            f"  {m['name']}: {m.get('architecture', '')} {m.get('variant', '')}, {size(m.get('bytes') or 0)}{blocks}{said}"
        )
    lines += ["", "deployments"]
    for d in list_named(client.get("/v1/deployments"), "deployments"):
        step = (d.get("forecast") or {}).get("step_s")
        lines.append(
            f"  {d['name']}: {d.get('state', '')}"
            + (f", {seconds(step)} per step expected" if step else "")
            + (f"; {d['message']}" if d.get("message") not in (None, "", d.get("state")) else "")
            + (f"; {d['numerics']}" if d.get("numerics") else "")
        )
        if machines := outcome.describe_machines(d):
            lines.append(f"    on {machines}")
        if d["name"] in endpoint_state.cluster.last:
            lines.append(f"    last run: {endpoint_state.cluster.last[d['name']]}")
    return "\n".join(lines)


class Plan:
    DESCRIPTION = "Forecasts how a model would be split across the PCs and how fast it would run, as text and as a timeline of one step. It loads nothing."
    CATEGORY, FUNCTION, OUTPUT_NODE = CATEGORY, "plan", True
    RETURN_TYPES, RETURN_NAMES = ("STRING", "IMAGE"), ("text", "chart")

    @classmethod
    def INPUT_TYPES(cls):
        return {
            "required": {"model": choice(ANY), **placement_inputs()},
            "optional": {
                "workload": (WORKLOAD, {"tooltip": "The size to plan for. The default is 1024x1024 with 512 text tokens."}),
                **precisions.inputs(),
            },
        }

    @classmethod
    def VALIDATE_INPUTS(cls, model):
        return True

    @classmethod
    def IS_CHANGED(cls, **inputs):
        return float("nan")

    @shown
    @waits_for_cluster
    def plan(self, model, dtype, virtual_vram_gb, allocation, workload=None, precision=precisions.EXACT, kernels=""):
        options = {**wanted(dtype, virtual_vram_gb, allocation), **precisions.spec_of(precision, kernels)}
        name, entry = endpoint_state.cluster.find(model)
        if name is not None:
            options.pop("precision", None)  # as in the loader, a deployment keeps its own
            spec = endpoint_state.cluster.deployment(name).get("spec") or {}
            body = {
                **{k: v for k, v in spec.items() if k != "loras"},
                "workload": workload or spec.get("workload"),
                **options,
            }
        else:
            body = {"model": entry["id"], "workload": workload or USUAL, **options}
        instead = "?deployment=" + urllib.parse.quote(name) if name else ""  # it has its own memory again
        answer = endpoint_state.cluster.client().send("POST", "/v1/plan" + instead, body, 60)
        text = answer.get("text", "").strip()
        if not answer.get("feasible") and answer.get("message", "") not in text:
            text = "\n".join(t for t in (answer["message"], text) if t)
        if not answer.get("report"):
            raise ClusterError(text or "the cluster returned no plan", "conflict")
        forwards = 2 if (body["workload"] or {}).get("in_flight", 0) > 1 else 1
        return {"ui": {"text": (text,)}, "result": (text, gantt.draw(answer["report"], forwards))}
