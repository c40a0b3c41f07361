# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Counts the saved workflows that a worker serves, for each kind of PC. It plans them, and runs no node.

    coverage_of_workflows.py COMFYUI_DIR OBJECT_INFO_FILE FOLDER [--new-inputs]

FOLDER is the target into which the templates' package was installed, or has one folder of workflows for each author.
public_workflows.txt lists the workflows of the published figures. A template counts by its number of runs.

A workflow *gains* if all its samplers run in the job of a second run, which has new seeds. With --new-inputs, that run
also has new texts, images, videos and sounds. A public workflow is *whole* if ComfyUI runs none of its costly nodes.
costly_nodes.ini defines those nodes, so that the planner does not judge its own guess.

Some models cannot travel: ONNX files, pickles with objects, and files that a pack finds by itself. The PC
packs-and-consent is assumed to have those, and packs-without-files is assumed to have none.

It prints a line for each workflow that misses either, with the kind of PC and the reason. The shares follow.
"""

import asyncio
import configparser
import copy
import dataclasses
import functools
import importlib
import json
import pathlib
import re
import statistics
import sys
import tempfile
import time
import types
from typing import NamedTuple

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parent))
import saved_workflows  # noqa: E402
from bench_forward import import_comfyui  # noqa: E402

# A file whose size the workflow does not state counts as large, unless it is of such a kind.
SMALL_FILES = re.compile(r"vae|ae\.|yolo|bbox|segm|sam_vit_b|upscal|esrgan|\dx[-_]|rife|film", re.IGNORECASE)
PICKLE_ENDINGS = (".bin", ".ckpt", ".pt", ".pth")
CONTROLNET_FILES, CONTROLNET_BYTES = re.compile(r"control_v11\w+\.pth"), 1_450_000_000  # ControlNet 1.1 in float32.
SMALL_BYTES, LARGE_BYTES = 400 << 20, 4 << 30
MEDIA_TYPES = {"IMAGE", "MASK", "VIDEO", "AUDIO"}
# The sample's costly nodes return or reach these types.
OBJECT_TYPES = {"MODEL", "CLIP", "VAE", "DETAILER_PIPE", "GUIDER"}
MEDIA_OUTPUTS = {"videos": re.compile("Video|Animat"), "sounds": re.compile("Audio")}  # In the classes of output nodes.
TEMPLATES_PACKAGE = "comfyui_workflow_templates_json"
LABELS = configparser.ConfigParser(allow_no_value=True, delimiters=["="], interpolation=None)
LABELS.optionxform = str
LABELS.read_string((HERE / "costly_nodes.ini").read_text(encoding="utf-8"))


class PC(NamedTuple):
    name: str
    worker: str  # The name of a WorkerKind.
    has_packs: bool = True  # It has the sender's node packs.
    has_files: bool = True  # It has its own copy of each model that cannot travel.


PCS = (
    PC("same-pc", "LOCAL"),
    PC("packs-and-consent", "WITH_PACKS"),
    PC("packs-without-files", "WITH_PACKS", has_files=False),
    PC("packs-and-other-version", "CONSENTING"),
    PC("without-packs", "CONFINED", has_packs=False),
    PC("windows-without-consent", "UNCONFINED"),
)


def import_planner(checkout):
    import_comfyui(checkout, ["--cpu", "--base-directory", tempfile.gettempdir()])
    importlib.import_module("utils.install_util")
    nodes = importlib.import_module("nodes")
    asyncio.run(nodes.init_extra_nodes(init_custom_nodes=False, init_api_nodes=False))
    sys.modules["pack"] = types.ModuleType("pack")
    sys.modules["pack"].__path__ = [str(HERE.parents[1])]
    remote_files = importlib.import_module("pack.cluster.endpoint.remote_files")
    importlib.import_module("pack.cluster.endpoint.state").remote_files = remote_files.RemoteFiles()
    offered_files = importlib.import_module("pack.cluster.endpoint.offered_files")
    importlib.import_module("pack.cluster.endpoint.state").offered_files = offered_files.OfferedFiles()
    names = ("workers.planning.catalog", "workers.planning.files", "prompts.gaps", "prompts.graph", "prompts.planner")
    return nodes.NODE_CLASS_MAPPINGS, *(importlib.import_module(f"pack.{name}") for name in names)


def make_class(name, described):
    """Returns a class for a node that this ComfyUI lacks, as far as the saved workflow describes it."""
    members = {
        "RETURN_TYPES": tuple(described["outputs"]),
        "OUTPUT_NODE": described["is_output"],
        "API_NODE": described["is_api"],
    }
    members["RELATIVE_PYTHON_MODULE"] = "comfy_extras.newer" if described["is_builtin"] else "custom_nodes.other"
    members["INPUT_TYPES"] = dict  # Its schema is unknown.
    return type(name, (), {**members, **({"check_lazy_status": lambda self: []} if described["lazy_inputs"] else {})})


def measure(node, sizes):
    texts = [
        (name, value)
        for name, value in node["inputs"].items()
        if isinstance(value, str) and files.MODEL_FILE.fullmatch(value)
    ]
    names = [
        pathlib.PureWindowsPath(value).name
        for name, value in texts
        if "lora" not in f"{name} {node['class_type']}".lower()
    ]
    return sum(sizes.get(name) or guess_size(node, name) for name in names)


def guess_size(node, name):
    if CONTROLNET_FILES.fullmatch(name):
        return CONTROLNET_BYTES
    return SMALL_BYTES if node["class_type"] == "UpscaleModelLoader" or SMALL_FILES.search(name) else LARGE_BYTES


def read_workflow(workflow, pc):
    """Returns a workflow as a prompt, and a catalog with its classes as a PC has them."""
    found = saved_workflows.to_prompt(workflow, OBJECT_INFO)
    CLASSES.update({name: make_class(name, d) for name, d in found.classes.items() if name not in OWN_CLASSES})
    known = catalog.Catalog(catalog.Permissions(), catalog.Imports())
    known.measure_models = lambda node: measure(node, found.model_bytes)
    classify = known.classify

    def classify_without_packs(name):
        kind = classify(name)
        return dataclasses.replace(kind, is_for_guests=kind.is_for_guests and kind.is_builtin)

    if not pc.has_packs:
        known.classify = classify_without_packs
    return found, known


def make_plan(prompt, outputs, known, pc):
    """A node that calls a web service has failed in a worker before. So has one whose file a PC lacks."""
    make = functools.partial(planner.make_plan, prompt, outputs, known, planner.Mode.OTHER_PCS, set(LABELS["services"]))
    plan = make()
    if pc.has_files or not (job := plan.find_job()):
        return plan
    lacking = (job.child_prompt[node] for node in job.child_prompt if needs_own_file(plan, job, node))
    return make({pc.name: gaps.Gaps({}, dict.fromkeys(map(gaps.name_need, lacking), "it lacks a model"))})


def needs_own_file(plan, job, node):
    """Returns whether a pack's node names a pickle or an ONNX file, or has a model without naming a file."""
    if not job.runs(node) or job.classes[node].is_builtin:
        return False
    value = job.child_prompt[node]
    named = [text for text in value["inputs"].values() if isinstance(text, str) and files.MODEL_FILE.fullmatch(text)]
    has_model = node in job.users_loaders or has_label(value, "other") and not plan.takes_model(node)
    return any(name.endswith((*PICKLE_ENDINGS, ".onnx")) for name in named) or has_model and not named


def choose_job(plan, pc):
    """Returns the plan of a PC's job or None, and why it gets none or ""."""
    worker = planner.WorkerKind[pc.worker]
    job = plan.find_job(worker, pc.name)
    return job, "" if job else str(plan.read_job(worker, pc.name))


def reads_input(node, known):
    """Returns whether a node loads one of the user's media files, or encodes a text."""
    name = node["class_type"]
    return "TextEncode" in name or ("load" in name.lower() and not MEDIA_TYPES.isdisjoint(known.classify(name).outputs))


def find_obstacle(workflow, pc):
    """Returns why a sampler of the second of two runs stays in ComfyUI, or ""."""
    found, known = read_workflow(workflow, pc)
    prompt = copy.deepcopy(found.prompt)
    for node, name in found.seed_inputs:
        prompt[node]["inputs"][name] += 1
    for node in prompt.values():
        if HAS_NEW_INPUTS and reads_input(node, known):
            node["inputs"]["changed"] = True
    first = make_plan(found.prompt, found.outputs, known, pc)
    second = make_plan(prompt, found.outputs, known, pc)
    job, refusal = choose_job(second, pc)
    if refusal:
        return refusal
    cached = set(first.digests.values())
    cut = job.cut(lambda node: second.digests[node] in cached and node not in second.sampled)
    enabled = graph.drop_disabled_branches(prompt)
    for node in graph.ancestors(enabled, cut.missing, lambda node: second.digests[node] in cached):
        if second.digests[node] not in cached and not second.classes[node].is_pure:
            return f"{graph.describe_node(prompt, node)} must run before a model in ComfyUI"
    for node in sorted(set(found.samplers) & set(graph.ancestors(enabled, found.outputs))):
        if not is_in_job(prompt, job, node):
            return str(job.left_out or f"{graph.describe_node(prompt, node)} is not in the job")
    return next(list_pickles(prompt, job, pc), "")


def list_pickles(prompt, job, pc):
    """Yields a clause for each pack's node that loads a pickle on a guest. Only plain data can be converted.

    A guest with packs and files uses its own copy.
    """
    on_worker = graph.ancestors(job.child_prompt, job.targets, job.guest_inputs.__contains__)
    for node in on_worker if pc.worker != "LOCAL" and not (pc.worker == "WITH_PACKS" and pc.has_files) else ():
        is_packs = node not in job.guest_inputs and not job.classes[node].is_builtin
        if is_packs and any(str(value).endswith(PICKLE_ENDINGS) for value in prompt[node]["inputs"].values()):
            yield f"{graph.describe_node(prompt, node)} loads a pickle, which may hold more than plain data"


def has_label(node, label):
    patterns, name = LABELS[label], node["class_type"]
    return name in patterns and bool(re.search(patterns[name] or "", json.dumps(node["inputs"])))


def name_medium(found):
    classes = " ".join(found.prompt[node]["class_type"] for node in found.outputs)
    return next((medium for medium, pattern in MEDIA_OUTPUTS.items() if pattern.search(classes)), "images")


def is_in_job(prompt, job, node):
    return job.child_prompt.get(node, {}).get("class_type") == prompt[node]["class_type"]


def holds_objects(prompt, job, node, socket):
    """A conditioning holds the ControlNets that were applied to it."""
    kinds = set(job.classes[node].outputs[socket : socket + 1])
    if kinds == {"CONDITIONING"}:
        sources = graph.links(prompt[node])
        earlier = (link for name, link in sources.items() if name.startswith(("positive", "negative", "conditioning")))
        return "control_net" in sources or any(holds_objects(prompt, job, *link) for link in earlier)
    return bool(kinds & OBJECT_TYPES) or socket == 0 and has_label(prompt[node], "objects")


def explain_repetition(prompt, job, sampled, node):
    """Returns why ComfyUI repeats a costly node of a job, or "". It follows OutputRecorder."""
    if node not in job.adoptable:
        return "is not adoptable"
    users = list_receivers(prompt, job, node)
    if node in sampled or not users:
        return "" if all(is_in_job(prompt, job, user) for user in users) else "returns objects that ComfyUI needs"
    group = {other for other in prompt if other not in sampled and node in graph.ancestors(prompt, [other])}
    takers = (other for other in prompt if any(link[0] in group for link in graph.links(prompt[other]).values()))
    local = [other for other in takers if not is_in_job(prompt, job, other)]
    local += [other for other in sorted(group - job.adoptable) if not job.classes[other].is_builtin]
    local += list_local_receivers(prompt, job, sampled, node)
    return f"returns objects, and ComfyUI runs {graph.describe_node(prompt, local[0])}" if local else ""


def list_receivers(prompt, job, node):
    """Returns the nodes that receive one of a node's objects."""
    uses = ((user, link) for user in prompt for link in graph.links(prompt[user]).values() if link[0] == node)
    return [user for user, link in uses if holds_objects(prompt, job, *link)]


def list_local_receivers(prompt, job, sampled, node):
    """Yields the lazy nodes and the packs' cheap nodes that an object reaches before a sampler. ComfyUI runs those."""
    for user in list_receivers(prompt, job, node):
        kind = job.classes[user]
        if kind.is_lazy or not kind.is_builtin and not (is_costly(prompt[user]) and user in job.adoptable):
            yield user
        elif user not in sampled:
            yield from list_local_receivers(prompt, job, sampled, user)


def is_costly(node):
    return has_label(node, "calls") or has_label(node, "other")


def list_repetitions(found, plan, pc):
    """Yields why ComfyUI runs costly nodes of a workflow."""
    enabled = graph.drop_disabled_branches(found.prompt)
    prompt = {node: enabled[node] for node in graph.ancestors(enabled, found.outputs)}
    job, refusal = choose_job(plan, pc)
    if refusal:
        yield refusal
        return
    left_out = job.left_out
    yield from (str(reason) for node, reason in job.inputs.items() if not job.classes[node].is_pure)
    yield from list_pickles(prompt, job, pc)
    for node, value in prompt.items():
        if not is_costly(value):
            continue
        if has_label(value, "side_effects"):
            cause = "saves something"
        elif has_label(value, "variables"):
            cause = "changes a variable"
        elif not is_in_job(prompt, job, node):
            cause = "is not in the job" + (f" ({left_out})" if left_out else "")
        else:
            cause = explain_repetition(prompt, job, plan.sampled, node)
        if cause:
            yield f"{graph.describe_node(prompt, node)} {cause}"


def count_workflows(workflows, pc, are_templates):
    """Prints each miss, and returns a line for each share."""
    outcomes = {}  # By the share's name: the weight of each workflow, and whether it counts.
    milliseconds = []
    for name, weight, workflow in workflows:
        found, known = read_workflow(workflow, pc)
        start = time.thread_time()
        plan = make_plan(found.prompt, found.outputs, known, pc)
        milliseconds.append(1000 * (time.thread_time() - start))
        medium = "templates" if are_templates else name_medium(found)
        causes = {"gain": find_obstacle(workflow, pc)}
        if not are_templates:
            causes["whole"] = "; ".join(list_repetitions(found, plan, pc))
        for share, cause in causes.items():
            outcomes.setdefault(f"{medium} {share}", []).append((weight, not cause))
            if cause:
                print(f"miss {pc.name} {medium} {share} {name}: {cause}")
    median = statistics.median(milliseconds)
    times = f"{pc.name}: CPU time of a plan: median {median:.1f} ms, maximum {max(milliseconds):.1f} ms"
    return [*(f"share {pc.name} {name}: {describe_share(listed)}" for name, listed in sorted(outcomes.items())), times]


def describe_share(outcomes):
    share = sum(weight for weight, counts in outcomes if counts) / sum(weight for weight, _ in outcomes)
    return f"{sum(counts for _, counts in outcomes)} of {len(outcomes)} ({share:.1%})"


def list_workflows(folder):
    if (folder / TEMPLATES_PACKAGE).exists():
        return saved_workflows.list_templates(folder)
    return [
        (str(file.relative_to(folder)), 1, json.loads(file.read_text(encoding="utf-8")))
        for file in sorted(folder.glob("*/*.json"))
    ]


if __name__ == "__main__":
    checkout, object_info, folder = sys.argv[1:4]
    HAS_NEW_INPUTS = sys.argv[4:] == ["--new-inputs"]
    OBJECT_INFO = json.loads(pathlib.Path(object_info).read_text(encoding="utf-8"))
    CLASSES, catalog, files, gaps, graph, planner = import_planner(checkout)
    OWN_CLASSES = set(CLASSES)
    workflows = list_workflows(pathlib.Path(folder))
    are_templates = pathlib.Path(folder, TEMPLATES_PACKAGE).exists()
    shares = [line for pc in PCS for line in count_workflows(workflows, pc, are_templates)]
    print(*shares, sep="\n")
