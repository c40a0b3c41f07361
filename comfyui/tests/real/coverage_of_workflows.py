# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Counts the saved workflows whose samplers all run ahead with Use my other GPUs. It plans them, and runs no node.

    coverage_of_workflows.py COMFYUI_DIR OBJECT_INFO_FILE FOLDER

FOLDER is the target into which the templates' package was installed, or has one folder of workflows for each author.
public_workflows.txt lists the workflows of the published figure.
The last line is the share: of the templates' runs, or of the workflows.
"""

import asyncio
import copy
import importlib
import json
import pathlib
import re
import sys
import tempfile
import types

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parent))
import saved_workflows  # noqa: E402
from bench_forward import import_comfyui  # noqa: E402

# A file whose size the workflow does not state counts as too large for a child, unless it is of such a kind.
SMALL_FILES = re.compile(r"vae|ae\.|yolo|bbox|segm|sam_vit_b|upscal|esrgan|\dx[-_]|rife|film", re.IGNORECASE)
SMALL_BYTES, LARGE_BYTES = 400 << 20, 4 << 30


def import_planner(checkout):
    import_comfyui(checkout, ["--cpu", "--base-directory", tempfile.gettempdir()])
    importlib.import_module("utils.install_util")
    nodes = importlib.import_module("nodes")
    asyncio.run(nodes.init_extra_nodes(init_custom_nodes=False, init_api_nodes=False))
    sys.modules["pack"] = types.ModuleType("pack")
    sys.modules["pack"].__path__ = [str(HERE.parents[1])]
    names = ("lookahead.driver.catalog", "lookahead.driver.files", "prompts.graph", "prompts.planner")
    return nodes.NODE_CLASS_MAPPINGS, *(importlib.import_module(f"pack.{name}") for name in names)


def make_class(name, described):
    """Returns a class for a node that this ComfyUI lacks, as far as the saved workflow describes it."""
    members = {"RETURN_TYPES": tuple(described["outputs"]), "OUTPUT_NODE": described["is_output"], "API_NODE": described["is_api"]}
    members["RELATIVE_PYTHON_MODULE"] = "comfy_extras.newer" if described["is_builtin"] else "custom_nodes.other"
    return type(name, (), {**members, **({"check_lazy_status": lambda self: []} if described["lazy_inputs"] else {})})


def measure(node, sizes):
    texts = [(name, value) for name, value in node["inputs"].items() if isinstance(value, str) and files.MODEL_FILE.fullmatch(value)]
    names = [pathlib.PureWindowsPath(value).name for name, value in texts if "lora" not in f"{name} {node['class_type']}".lower()]
    return sum(sizes.get(name) or (SMALL_BYTES if SMALL_FILES.search(name) else LARGE_BYTES) for name in names)


def find_obstacle(workflow):
    """Returns why a sampler of the second of two runs stays in ComfyUI, or ""."""
    found = saved_workflows.to_prompt(workflow, OBJECT_INFO)
    CLASSES.update({name: make_class(name, d) for name, d in found.classes.items() if name not in OWN_CLASSES})
    known = catalog.Catalog(catalog.Permissions(), catalog.Imports())
    known.measure_models = lambda node: measure(node, found.model_bytes)
    prompt = copy.deepcopy(found.prompt)
    for node, name in found.seed_inputs:
        prompt[node]["inputs"][name] += 1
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


def list_workflows(folder):
    if (folder / "comfyui_workflow_templates_json").exists():
        return saved_workflows.list_templates(folder)
    return [(str(file.relative_to(folder)), 1, json.loads(file.read_text(encoding="utf-8"))) for file in sorted(folder.glob("*/*.json"))]


if __name__ == "__main__":
    checkout, object_info, folder = sys.argv[1:]
    OBJECT_INFO = json.loads(pathlib.Path(object_info).read_text(encoding="utf-8"))
    CLASSES, catalog, files, graph, planner = import_planner(checkout)
    OWN_CLASSES = set(CLASSES)
    results = [(name, weight, find_obstacle(workflow)) for name, weight, workflow in list_workflows(pathlib.Path(folder))]
    for name, weight, obstacle in results:
        if obstacle:
            print(f"{weight} {name}: {obstacle}")
    print(f"{sum(not obstacle for *_, obstacle in results)} of {len(results)} workflows")
    print(sum(weight for _, weight, obstacle in results if not obstacle) / sum(weight for _, weight, _ in results))
