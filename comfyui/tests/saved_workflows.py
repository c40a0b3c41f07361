# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Converts workflows as ComfyUI's editor saves them into prompts of its API, without a browser or the node packs."""

import itertools
import json
import re
from pathlib import Path
from typing import NamedTuple

TABLE = json.loads((Path(__file__).parents[1] / "web" / "loaders.json").read_text(encoding="utf-8"))
MUTED, BYPASSED = 2, 4
SUBGRAPH_INPUTS, SUBGRAPH_OUTPUTS = "-10", "-20"
CHANGING = ("randomize", "increment", "decrement", "increment-wrap")
CONTROLS = ("fixed", *CHANGING)
DYNAMIC_COMBO = "COMFY_DYNAMICCOMBO_V3"
WIDGET_TYPES = ("INT", "FLOAT", "STRING", "BOOLEAN", "COMBO", DYNAMIC_COMBO)
SETTERS, GETTERS = ("SetNode", "easy setNode"), ("GetNode", "easy getNode")
REROUTES = ("Reroute", "Reroute (rgthree)", *SETTERS)
BROADCASTER = re.compile(r"(Anything|Prompts) Everywhere")
EDITOR_ONLY = re.compile(r"(Markdown)?Note$|PrimitiveNode$|(Fast |Mute / |Node Coll|Random Unm|Label|Bookm).*rgthree")
OUTPUT_NAME = re.compile(r"Save|Preview(?!Over)|[Ss]how|Display|VideoCombine|Compare")
SAMPLER_NAME = re.compile(r"(?<![Uu]p)[Ss]ampler|Detailer|UltimateSDUpscale")
API_NAME = re.compile(r"ByteDance|Claude|ElevenLabs|Gemini|Grok|Kling|Luma|OpenAI|Recraft|Runway|Topaz|Veo|Vidu|.*Api")
FILE_SIZE = re.compile(r"([\w.-]+\.(?:safetensors|gguf|pth?|ckpt))(?:\]\(\S+\))?[ `*(|:~-]*(\d+\.?\d*) ?([MG])i?B")


class Converted(NamedTuple):
    prompt: dict  # A node in a subgraph has the id "instance:node".
    outputs: list  # the ids of the output nodes
    classes: dict  # describe_class of each class in the prompt
    seed_inputs: list  # the (node id, input) pairs that change with each Run
    model_bytes: dict  # by file name, for the files whose sizes the notes state
    samplers: list  # the ids of the nodes that seem to sample, by their names and sockets


class Widget(NamedTuple):
    value: object
    changes: bool = False


class Graph:
    """The workflow, or one instance of a subgraph in it."""

    def __init__(self, saved, definitions, object_info, parent=None, instance=None):
        self.saved, self.object_info, self.parent, self.instance = saved, object_info, parent, instance
        self.prefix = f"{parent.prefix}{instance['id']}:" if parent else ""
        self.nodes = {str(n["id"]): n for n in saved["nodes"]}
        self.links = {}
        for link in filter(None, saved.get("links") or []):
            if isinstance(link, dict):
                link = [link[key] for key in ("id", "origin_id", "origin_slot", "target_id", "target_slot")]
            self.links[link[0]] = (str(link[1]), link[2], str(link[3]), link[4])
        self.children = {}
        for key, node in self.nodes.items():
            group = re.fullmatch(r"workflow[/>](.*)", node["type"])
            if definition := definitions.get(group[1] if group else node["type"]):
                subgraph = expand_group(definition, node) if group else definition
                self.children[key] = Graph(subgraph, definitions, object_info, self, node)

    def walk(self):
        """Yields (graph, node) for each node that is neither muted nor bypassed, in place of its subgraph."""
        for key, node in self.nodes.items():
            if node.get("mode") not in (MUTED, BYPASSED):
                yield from self.children[key].walk() if key in self.children else [(self, node)]

    def resolve_input(self, node, socket, wanted):
        """Returns an input's source: [node id, slot], a Widget, or None."""
        link = self.links.get(socket.get("link")) or self.find_broadcast(node, socket)
        return link and self.resolve_output(link[0], link[1], wanted)

    def resolve_output(self, key, slot, wanted):
        if key == SUBGRAPH_INPUTS:
            name = self.saved["inputs"][slot]["name"]
            socket = next((s for s in sockets(self.instance) if s["name"] == name), None)
            return (socket and self.parent.resolve_input(self.instance, socket, wanted)) or self.find_promoted(slot)
        node = self.nodes.get(key)
        if node is None or node.get("mode") == MUTED:
            return None
        inputs, values = sockets(node), node.get("widgets_values")
        if node["type"] in REROUTES:
            return self.resolve_input(node, inputs[0], wanted)
        if node.get("mode") == BYPASSED:
            # The editor prefers the opposite input, then the first of the same type, then any that fits.
            ranked = inputs[slot : slot + 1] + [s for s in inputs if s["type"] == wanted] + inputs
            socket = next((s for s in ranked if fits(s["type"], wanted)), None)
            return socket and self.resolve_input(node, socket, wanted)
        if node["type"] == "PrimitiveNode":
            return Widget(values[0], any(v in CHANGING for v in values[1:2])) if values else None
        if node["type"] in GETTERS:
            return self.resolve_variable(values[0], wanted)
        if child := self.children.get(key):
            link = next((k for k in child.links.values() if k[2:] == (SUBGRAPH_OUTPUTS, slot)), None)
            return link and child.resolve_output(link[0], link[1], wanted)
        return [self.prefix + key, slot]

    def resolve_variable(self, name, wanted):
        for node in self.nodes.values():
            if node["type"] in SETTERS and node["widgets_values"][0] == name:
                return self.resolve_input(node, sockets(node)[0], wanted)
        return self.parent and self.parent.resolve_variable(name, wanted)

    def find_promoted(self, slot):
        """Returns the Widget of an input of the subgraph: the instance's, or else its first inner one, or None."""
        inner = {}
        for node in self.nodes.values():
            for socket in sockets(node):
                link = self.links.get(socket.get("link"))
                if link and link[0] == SUBGRAPH_INPUTS and "widget" in socket:
                    inner.setdefault(link[1], (node, socket["name"]))
        names = [self.saved["inputs"][i]["name"] for i in sorted(inner)]
        if proxies := properties(self.instance).get("proxyWidgets"):
            names = [name if str(owner) == "-1" else None for owner, name in proxies]
        values = self.instance.get("widgets_values") or []
        named = dict(zip(names, values)) if len(names) == len(values) else {}
        value = (self.instance.get("widgets_values_named") or named).get(self.saved["inputs"][slot]["name"])
        if value is None and slot in inner and str(inner[slot][0]["id"]) not in self.children:
            node, name = inner[slot]
            value = read_widgets(node, self.object_info.get(node["type"]))[0].get(name)
        return None if value is None else Widget(value)

    def find_broadcast(self, node, socket):
        """Returns the (node id, slot) that Use Everywhere connects to a free input, or None."""
        if recorded := (self.saved.get("extra") or {}).get("ue_links"):
            target = (str(node["id"]), sockets(node).index(socket))
            found = (k for k in recorded if (str(k["downstream"]), k["downstream_slot"]) == target)
            return next(((str(k["upstream"]), k["upstream_slot"]) for k in found), None)
        if "widget" in socket or node["type"] in REROUTES:
            return None
        for sender in self.nodes.values():
            if not BROADCASTER.match(sender["type"]) or sender.get("mode") in (MUTED, BYPASSED):
                continue
            rules = properties(sender).get("ue_properties") or {}
            title, name = rules.get("title_regex"), rules.get("input_regex")
            if sender["type"].endswith("?"):
                title, name = sender["widgets_values"][:2]
            for slot, source in enumerate(sockets(sender)):
                link = self.links.get(source.get("link"))
                if not link or link[0] not in self.nodes or link[0] == str(node["id"]):
                    continue
                pattern = ("prompt|pos", "neg")[slot] if sender["type"].startswith("Prompts") else name
                is_named = re.search(pattern or "", socket["name"]) and re.search(title or "", title_of(node))
                if is_named and self.nodes[link[0]]["outputs"][link[1]]["type"] == socket["type"]:
                    return link
        return None


def sockets(node):
    return [{"type": "*", **socket} for socket in node.get("inputs") or []]


def properties(node):
    return node.get("properties") or {}


def title_of(node):
    return node.get("title") or node["type"]


def fits(a, b):
    a, b = (set(str(kind).split(",")) for kind in (a, b))
    return bool(a & b) or "*" in a | b


def expand_group(group, instance):
    """Returns a subgraph that is equivalent to a group node. Its inner nodes keep the group's own widget values."""
    inner = {(k[2], k[3]): k[:2] for k in group["links"] if k[0] is not None}
    external = {(k[0]["index"] if isinstance(k[0], dict) else k[0], k[1]) for k in group.get("external") or []}
    hidden = {tuple(source) for source in inner.values()} - external
    free, nodes, links, exposed = dict(enumerate(sockets(instance))), [], [], itertools.count()
    for index, node in enumerate(group["nodes"]):
        nodes.append({**node, "id": index, "inputs": [{**s, "link": None} for s in sockets(node)]})
        for slot, socket in enumerate(nodes[-1]["inputs"]):
            source = inner.get((index, slot))
            names = (socket["name"], socket["type"])  # The editor prefixes a repeated name with its node's title.
            outer = [i for i, s in free.items() if s["name"].endswith(names) and fits(s["type"], socket["type"])]
            if not source and outer:
                source = [SUBGRAPH_INPUTS, outer[0]]
                del free[outer[0]]
            if source:
                socket["link"] = len(links)
                links.append([len(links), *source, index, slot])
        for slot in range(len(node.get("outputs") or [])):
            if (index, slot) not in hidden:
                links.append([len(links), index, slot, SUBGRAPH_OUTPUTS, next(exposed)])
    return {"nodes": nodes, "links": links, "inputs": sockets(instance)}


def list_inputs(declared):
    """Returns (name, type, options) for the inputs of a class, or of one option of a dynamic combo."""
    entries = {**(declared.get("required") or {}), **(declared.get("optional") or {})}
    return [(name, e[0], e[1] if len(e) > 1 and isinstance(e[1], dict) else {}) for name, e in entries.items() if e]


def list_widgets(declared, values, prefix=""):
    """Yields (name, default) in the editor's order. The caller fills in values, which select the dynamic inputs."""
    for name, kind, options in list_inputs(declared):
        is_widget = isinstance(kind, list) or options.get("widgetType", kind) in WIDGET_TYPES
        if not (is_widget or options.get("socketless")) or options.get("forceInput"):
            continue
        choices = kind if isinstance(kind, list) else options.get("options") or []
        keys = [c["key"] for c in choices] if kind == DYNAMIC_COMBO else choices
        yield prefix + name, options.get("default", keys[0] if keys else 0 if kind in ("INT", "FLOAT") else "")
        if kind == DYNAMIC_COMBO and values.get(prefix + name) in keys:
            chosen = choices[keys.index(values[prefix + name])]
            yield from list_widgets(chosen["inputs"], values, f"{prefix}{name}.")


def find_loader_widgets(kind):
    """Returns a loader's widgets with their defaults, like findLoader in loader_table.js, or None."""
    if kind in TABLE["loaders"]:
        return TABLE["loaders"][kind]["widgets"]
    suffix = next((end for end in TABLE["multi_gpu"] if kind.endswith(end)), "")
    if not suffix or kind[: -len(suffix)] not in TABLE["loaders"]:
        return None
    device = "compute_device" if suffix.startswith("DisTorch2") and "CLIP" not in kind else "device"
    added = {device if name == "device" else name: value for name, value in TABLE["multi_gpu"][suffix].items()}
    return {**TABLE["loaders"][kind[: -len(suffix)]]["widgets"], **added}


def read_widgets(node, info):
    """Returns a node's widget values by name, and the names of those that change with each Run."""
    kind, saved = node["type"], node.get("widgets_values_named") or node.get("widgets_values") or []
    items = list(saved.items() if isinstance(saved, dict) else enumerate(saved if isinstance(saved, list) else [saved]))
    shown = [s["name"] for s in sockets(node) if "widget" in s]
    entries = []  # [name or position, value, control_after_generate]
    for key, value in items:
        follows_number = entries and type(entries[-1][1]) in (int, float) and not entries[-1][2]
        if value in CONTROLS and (follows_number or (entries and str(key).startswith("control_after"))):
            entries[-1][2] = value
        elif value is None and follows_number and len(items) == len(shown) + 1 and "seed" in shown[len(entries) - 1]:
            entries[-1][2] = "fixed"  # Efficiency Nodes replace the control with a button, which has no value
        elif key not in ("upload", "videopreview"):
            entries.append([key, value, None])
    values, changing = {}, set()
    if kind == "Power Lora Loader (rgthree)":
        loras = [value for _, value, _ in entries if isinstance(value, dict) and "lora" in value]
        return {f"lora_{i}": lora for i, lora in enumerate(loras, 1)}, changing
    if info:
        declared = list_widgets(info["input"], values)
    elif loader := find_loader_widgets(kind):
        declared = iter(loader.items())
    elif len(shown) == len(entries):
        declared = ((name, None) for name in shown)
    else:
        has_seed = re.search("seed|noise|sampler|detailer", kind, re.I)
        seed = next((e for e in entries if has_seed and (e[2] or kind.startswith("Seed"))), None)
        declared = iter([("seed" if e is seed else f"widget_{e[0]}", None) for e in entries])
    for key, value, control in entries:
        name = key if isinstance(saved, dict) else next(declared, (None, None))[0]
        if name is not None:
            values[name] = value
            if control in CHANGING or (kind == "Seed (rgthree)" and value in (-1, -2, -3)):
                changing.add(name)
    for name, default in declared if info or not isinstance(saved, dict) else ():
        if default is not None:
            values.setdefault(name, default)
    return values, changing


def describe_class(node, object_info):
    """Describes a node's class from object_info, or else from the saved node."""
    kind = node["type"]
    if info := object_info.get(kind):
        return {
            "outputs": [t if isinstance(t, str) else "COMBO" for t in info["output"]],
            "is_output": bool(info.get("output_node")),
            "is_api": bool(info.get("api_node")),
            "is_builtin": not info.get("python_module", "").startswith("custom_nodes"),
            "lazy_inputs": [name for name, _, options in list_inputs(info["input"]) if options.get("lazy")],
            "is_known": True,
        }
    outputs = [s["type"] if isinstance(s["type"], str) else "COMBO" for s in node.get("outputs") or []]
    is_builtin = properties(node).get("cnr_id") == "comfy-core"
    is_local = {"MODEL", "CLIP", "VAE", "LATENT", "CONDITIONING"} & {*outputs, *(str(s["type"]) for s in sockets(node))}
    return {
        "outputs": outputs,
        "is_output": not outputs or bool(OUTPUT_NAME.search(kind.split(" (")[0])),
        "is_api": is_builtin and not is_local and bool(API_NAME.match(kind)),
        "is_builtin": is_builtin,
        "lazy_inputs": [s["name"] for s in sockets(node) if s["name"] in ("on_true", "on_false")],
        "is_known": False,
    }


def is_sampler(node):
    takes_model = any(re.search("MODEL|GUIDER|PIPE", str(s["type"])) for s in sockets(node))
    returns_sample = any(s["type"] in ("LATENT", "IMAGE", "PIPE_LINE") for s in node.get("outputs") or [])
    return takes_model and returns_sample and bool(SAMPLER_NAME.search(node["type"]))


def find_ancestors(prompt, keys):
    """Returns the ids of the given nodes and of all nodes that they depend on."""
    found, pending = set(), list(keys)
    while pending:
        if (key := pending.pop()) not in found:
            found.add(key)
            pending += [v[0] for v in prompt[key]["inputs"].values() if isinstance(v, list)]
    return found


def find_seeds(prompt, keys):
    """Returns the integer inputs of these nodes that are named like a seed, or that feed such an input."""
    found = set()
    for key in keys:
        for name, value in prompt[key]["inputs"].items():
            if "seed" in name.lower() and type(value) is int:
                found.add((key, name))
            elif "seed" in name.lower() and isinstance(value, list):
                numbers = [n for n, v in prompt[value[0]]["inputs"].items() if type(v) is int]
                found.update((value[0], n) for n in numbers if len(numbers) == 1)
    return found


def to_prompt(workflow, object_info):
    """Converts a saved workflow. An input whose source is muted or missing is left out, as in the editor.

    The widgets of an unknown class are named widget_0 and so on, unless the workflow or loaders.json names them.
    If no changing input reaches a sampler, the fixed seeds that do are added to seed_inputs.
    """
    subgraphs = (workflow.get("definitions") or {}).get("subgraphs") or []
    groups = (workflow.get("extra") or {}).get("groupNodes") or {}
    prompt, classes, seeds, sizes, samplers = {}, {}, set(), {}, []
    for graph, node in Graph(workflow, {**groups, **{s["id"]: s for s in subgraphs}}, object_info).walk():
        kind, key = node["type"], f"{graph.prefix}{node['id']}"
        if kind.endswith("Note"):
            for name, number, unit in FILE_SIZE.findall(str((node.get("widgets_values") or [""])[0])):
                sizes[name] = round(float(number) * (2**30 if unit == "G" else 2**20))
        is_label = kind not in object_info and not sockets(node) and not node.get("outputs")
        if is_label or kind in REROUTES + GETTERS or EDITOR_ONLY.match(kind) or BROADCASTER.match(kind):
            continue
        values, changing = read_widgets(node, object_info.get(kind))
        links = {}
        for socket in sockets(node):
            name, source = socket["name"], graph.resolve_input(node, socket, socket["type"])
            if isinstance(source, Widget):
                values[name] = source.value
                changing |= {name} if source.changes else set()
            elif source:
                links[name] = source
        # The API takes a bare list for a link.
        values = {name: {"__value__": v} if isinstance(v, list) else v for name, v in values.items()}
        prompt[key] = {"class_type": kind, "inputs": {**values, **links}, "_meta": {"title": title_of(node)}}
        seeds.update((key, name) for name in changing if name not in links)
        samplers += [key] if is_sampler(node) else []
        if kind not in classes or len(node.get("outputs") or []) > len(classes[kind]["outputs"]):
            classes[kind] = describe_class(node, object_info)
    upstream = find_ancestors(prompt, samplers)
    if not any(key in upstream for key, _ in seeds):
        seeds |= find_seeds(prompt, upstream)
    outputs = [key for key, node in prompt.items() if classes[node["class_type"]]["is_output"]]
    return Converted(prompt, outputs, classes, sorted(seeds), sizes, samplers)


def list_templates(folder):
    """Returns (name, usage, workflow) for the templates that sample locally, without MiniMax H3, most used first.

    folder is the target into which the package comfyui-workflow-templates-json was installed.
    """
    folder = Path(folder, "comfyui_workflow_templates_json", "templates")
    found = {}
    for category in json.loads((folder / "index.json").read_text(encoding="utf-8")):
        for entry in category["templates"]:
            name = entry["name"]
            if name.startswith("api_") or entry.get("openSource") is False or "MiniMax H3" in entry["models"]:
                continue
            workflow = json.loads((folder / f"{name}.json").read_text(encoding="utf-8"))
            for graph in [workflow, *((workflow.get("definitions") or {}).get("subgraphs") or [])]:
                for node in graph["nodes"]:  # Many templates omit the pack of ComfyUI's own nodes.
                    node["properties"] = {"cnr_id": properties(node).get("aux_id", "comfy-core"), **properties(node)}
            if to_prompt(workflow, {}).samplers:
                found[name] = (name, entry["usage"], workflow)
    return sorted(found.values(), key=lambda template: (-template[1], template[0]))
