# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Counts the saved workflows whose samplers all run ahead with Use my other GPUs. It plans them, and runs no node.

    coverage_of_workflows.py COMFYUI_DIR OBJECT_INFO_FILE FOLDER [--new-inputs]

The second run has new seeds. With --new-inputs, it also has new texts, images, videos and sounds.
FOLDER is the target into which the templates' package was installed, or has one folder of workflows for each author.
public_workflows.txt lists the workflows of the published figure.
The last line is the share: of the templates' runs, or of the workflows. Two lines before it is the share of those
whose jobs need no replay, as far as a plan can tell.

For the templates, it first prints the shares of the runs that a child in ComfyUI's PC and a guest may compute.
For public workflows, it first prints the shares whose costly nodes all run in a direct job in ComfyUI's PC, and the
cause for each other workflow. costly_nodes.ini defines those nodes, so that the planner does not judge its own guess.
It also prints the shares for a guest whose owner allows all installed nodes.
"""

import asyncio
import configparser
import copy
import dataclasses
import importlib
import json
import pathlib
import re
import statistics
import sys
import tempfile
import time
import types

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parent))
import saved_workflows  # noqa: E402
from bench_forward import import_comfyui  # noqa: E402

# A file whose size the workflow does not state counts as too large for a child, unless it is of such a kind.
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


def import_planner(checkout):
    import_comfyui(checkout, ["--cpu", "--base-directory", tempfile.gettempdir()])
    importlib.import_module("utils.install_util")
    nodes = importlib.import_module("nodes")
    asyncio.run(nodes.init_extra_nodes(init_custom_nodes=False, init_api_nodes=False))
    sys.modules["pack"] = types.ModuleType("pack")
    sys.modules["pack"].__path__ = [str(HERE.parents[1])]
    remote_files = importlib.import_module("pack.endpoint.remote_files")
    importlib.import_module("pack.endpoint.state").remote_files = remote_files.RemoteFiles()
    offered_files = importlib.import_module("pack.endpoint.offered_files")
    importlib.import_module("pack.endpoint.state").offered_files = offered_files.OfferedFiles()
    names = ("lookahead.driver.planning.catalog", "lookahead.driver.planning.files", "prompts.graph", "prompts.planner")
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


def read_workflow(workflow):
    """Returns a workflow as a prompt, and a catalog with its classes."""
    found = saved_workflows.to_prompt(workflow, OBJECT_INFO)
    CLASSES.update({name: make_class(name, d) for name, d in found.classes.items() if name not in OWN_CLASSES})
    known = catalog.Catalog(catalog.Permissions(), catalog.Imports())
    known.measure_models = lambda node: measure(node, found.model_bytes)
    return found, known


def find_replay_cause(workflow):
    """Returns the node because of which ComfyUI replays an agent's jobs, or ""."""
    found, known = read_workflow(workflow)
    return planner.make_plan(found.prompt, found.outputs, known, planner.Mode.OTHER_PCS).replay_obstacle


def reads_input(node, known):
    """Returns whether a node loads one of the user's media files, or encodes a text."""
    name = node["class_type"]
    return "TextEncode" in name or ("load" in name.lower() and not MEDIA_TYPES.isdisjoint(known.classify(name).outputs))


def find_obstacle(workflow):
    """Returns why a sampler of the second of two runs stays in ComfyUI, or ""."""
    found, known = read_workflow(workflow)
    prompt = copy.deepcopy(found.prompt)
    for node, name in found.seed_inputs:
        prompt[node]["inputs"][name] += 1
    for node in prompt.values():
        if HAS_NEW_INPUTS and reads_input(node, known):
            node["inputs"]["changed"] = True
    first, second = (planner.make_plan(p, found.outputs, known, planner.Mode.OTHER_PCS) for p in (found.prompt, prompt))
    if not second.targets:
        return second.obstacle or "no sampler has a diffusion model that can move"
    cached = set(first.digests.values())
    cut = second.cut(lambda node: second.digests[node] in cached and node not in second.sampled)
    enabled = graph.drop_disabled_branches(prompt)
    for node in graph.ancestors(enabled, cut.missing, lambda node: second.digests[node] in cached):
        if second.digests[node] not in cached and not second.classes[node].is_pure:
            return f"{graph.describe_node(prompt, node)} must run before a model in ComfyUI"
    for node in set(found.samplers) & set(graph.ancestors(enabled, found.outputs)):
        if second.child_prompt.get(node, {}).get("class_type") != prompt[node]["class_type"]:
            return second.obstacle or f"{graph.describe_node(prompt, node)} is not in the job"
    return ""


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


def explain_repetition(prompt, job, node):
    """Returns why ComfyUI repeats a costly node of a job, or "". It follows OutputRecorder."""
    if node not in job.adoptable:
        return "is not adoptable"
    users = list_receivers(prompt, job, node)
    if node in job.sampled or not users:
        return "" if all(is_in_job(prompt, job, user) for user in users) else "returns objects that ComfyUI needs"
    group = {other for other in prompt if other not in job.sampled and node in graph.ancestors(prompt, [other])}
    takers = (other for other in prompt if any(link[0] in group for link in graph.links(prompt[other]).values()))
    local = [other for other in takers if not is_in_job(prompt, job, other)]
    local += [other for other in sorted(group - job.adoptable) if not job.classes[other].is_builtin]
    local += list_local_receivers(prompt, job, node)
    return f"returns objects, and ComfyUI runs {graph.describe_node(prompt, local[0])}" if local else ""


def list_receivers(prompt, job, node):
    """Returns the nodes that receive one of a node's objects."""
    uses = ((user, link) for user in prompt for link in graph.links(prompt[user]).values() if link[0] == node)
    return [user for user, link in uses if holds_objects(prompt, job, *link)]


def list_local_receivers(prompt, job, node):
    """Yields the lazy nodes and the packs' cheap nodes that an object reaches before a sampler. ComfyUI runs those."""
    for user in list_receivers(prompt, job, node):
        kind = job.classes[user]
        if kind.is_lazy or not kind.is_builtin and not (is_costly(prompt[user]) and user in job.adoptable):
            yield user
        elif user not in job.sampled:
            yield from list_local_receivers(prompt, job, user)


def is_costly(node):
    return has_label(node, "calls") or has_label(node, "other")


def list_direct_causes(found, plan, is_guest=False):
    """Yields why costly nodes run outside a direct job. It chooses the job as State.find_output_plan does."""
    enabled = graph.drop_disabled_branches(found.prompt)
    prompt = {node: enabled[node] for node in graph.ancestors(enabled, found.outputs)}
    job = plan.output_plan or plan
    if not job.targets:
        yield f"no job: {job.obstacle or 'no sampler has a diffusion model that can move'}"
        return
    if job is plan and (cause := plan.direct_obstacle or plan.replay_obstacle):
        yield f"only an agent's job: {cause}"
        return
    yield from (reason for node, reason in job.inputs.items() if not job.classes[node].is_pure)
    if is_guest and job.guest_obstacle:
        yield job.guest_obstacle
    for node in graph.ancestors(job.child_prompt, job.targets, job.guest_inputs.__contains__) if is_guest else ():
        is_packs = node not in job.guest_inputs and not job.classes[node].is_builtin
        if is_packs and any(str(value).endswith(PICKLE_ENDINGS) for value in prompt[node]["inputs"].values()):
            yield f"{graph.describe_node(prompt, node)} loads a pickle, which may hold more than plain data"
    for node, value in prompt.items():
        if not is_costly(value):
            continue
        if has_label(value, "side_effects"):
            cause = "shows or saves something"
        elif not is_in_job(prompt, job, node):
            cause = "is not in the job" + (f" ({job.obstacle})" if job.obstacle else "")
        else:
            cause = explain_repetition(prompt, job, node)
        if cause:
            yield f"{graph.describe_node(prompt, node)} {cause}"


def print_direct_shares(workflows):
    served = {}  # By medium: whether each workflow is served, and whether a costly node has a side effect.
    on_guests = {}  # The same for a guest whose owner allows all installed nodes.
    milliseconds = []
    for name, _, workflow in workflows:
        found, known = read_workflow(workflow)
        failing = set(LABELS["services"])
        start = time.thread_time()
        plan = planner.make_plan(found.prompt, found.outputs, known, planner.Mode.OTHER_PCS, failing=failing)
        milliseconds.append(1000 * (time.thread_time() - start))
        causes = list(list_direct_causes(found, plan))
        enabled = graph.drop_disabled_branches(found.prompt)
        has_effect = any(has_label(enabled[node], "side_effects") for node in graph.ancestors(enabled, found.outputs))
        served.setdefault(name_medium(found), []).append((not causes, has_effect))
        cause = next(list_direct_causes(found, plan, is_guest=True), "")
        on_guests.setdefault(name_medium(found), []).append(not cause)
        if cause and not causes:
            print(f"guest {name_medium(found)} {name}: {cause}")
        for cause in causes:
            print(f"direct {name_medium(found)} {name}: {cause}")
    for medium, listed in sorted(served.items()):
        columns = [hit for hit, _ in listed], [hit for hit, has_effect in listed if not has_effect]
        shares = [f"{sum(column)} of {len(column)} ({sum(column) / max(1, len(column)):.1%})" for column in columns]
        print(
            f"{medium} with all costly nodes in a direct job: {shares[0]}, or {shares[1]} of those without side effects"
        )
    for medium, hits in sorted(on_guests.items()):
        print(f"{medium} on a guest with all installed nodes: {sum(hits)} of {len(hits)} ({sum(hits) / len(hits):.1%})")
    print(f"CPU time of a plan: median {statistics.median(milliseconds):.1f} ms, maximum {max(milliseconds):.1f} ms")


def find_child_obstacles(workflow, follows_rule):
    """Returns why a child in ComfyUI's PC gets no job, and why a guest gets none. It follows filters.check_child."""
    found, known = read_workflow(workflow)
    classify_class = known.classify
    unused = "is_for_guests" if follows_rule else "is_for_confined_guests"
    known.classify = lambda name: dataclasses.replace(classify_class(name), **{unused: False})
    plan = planner.make_plan(found.prompt, found.outputs, known, planner.Mode.OTHER_PCS)
    if not plan.targets:
        return (plan.obstacle or "no job",) * 2
    for_calls = plan.direct_obstacle or plan.replay_obstacle
    if plan.output_plan is None:
        return for_calls, for_calls or plan.guest_obstacle
    return "", (plan.guest_obstacle or for_calls) and plan.output_plan.guest_obstacle


def print_guest_shares(workflows):
    groups = {}
    for name, weight, workflow in workflows:
        classes = saved_workflows.to_prompt(workflow, OBJECT_INFO).classes
        is_later = any(kind not in OWN_CLASSES and described["is_builtin"] for kind, described in classes.items())
        local, by_rule = find_child_obstacles(workflow, follows_rule=True)
        _, by_list = find_child_obstacles(workflow, follows_rule=False)
        groups.setdefault("later" if is_later else "installed", []).append((weight, local, by_rule, by_list))
        if by_rule and not local:
            print(f"guest {weight} {name}: {by_rule}")
    for group, rows in sorted(groups.items()):
        total = sum(row[0] for row in rows)
        local, by_rule, by_list = (sum(row[0] for row in rows if not row[column]) / total for column in (1, 2, 3))
        print(f"runs of {len(rows)} templates with {group} classes: a local child {local:.1%}, ", end="")
        print(f"a guest with only the rule {by_rule:.1%} ({by_rule / local:.1%} of that), with the list {by_list:.1%}")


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
    CLASSES, catalog, files, graph, planner = import_planner(checkout)
    OWN_CLASSES = set(CLASSES)
    workflows = list_workflows(pathlib.Path(folder))
    if pathlib.Path(folder, TEMPLATES_PACKAGE).exists():
        print_guest_shares(workflows)
    else:
        print_direct_shares(workflows)
    results = [(name, weight, find_obstacle(workflow)) for name, weight, workflow in workflows]
    gaining = [listed for listed, (*_, obstacle) in zip(workflows, results) if not obstacle]
    replays = [(name, weight, find_replay_cause(workflow)) for name, weight, workflow in gaining]
    for name, weight, obstacle in results:
        if obstacle:
            print(f"{weight} {name}: {obstacle}")
    for name, weight, cause in replays:
        if cause:
            print(f"{weight} {name}: replayed because of {cause}")
    print(f"{sum(not cause for *_, cause in replays)} of {len(replays)} need no replay")
    print(sum(weight for _, weight, cause in replays if not cause) / sum(weight for _, weight, _ in replays))
    print(f"{sum(not obstacle for *_, obstacle in results)} of {len(results)} workflows")
    print(sum(weight for _, weight, obstacle in results if not obstacle) / sum(weight for _, weight, _ in results))
