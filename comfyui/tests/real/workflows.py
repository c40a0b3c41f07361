# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The example workflows: NAME.json as the editor opens it, api/NAME.json as a prompt.

A prompt says what the nodes are and how they are linked; the editor's form adds
where they stand, and has the values of widgets without their names, in the order
of /object_info. Each form is checked against the other.
"""

import json
import pathlib

FOLDER = pathlib.Path(__file__).resolve().parents[2] / "example_workflows"

# Widgets that the editor adds behind one of the node's own, and their values.
SEEDS = ("seed", "noise_seed")
AFTER_SEED = "randomize"
UPLOAD = "image"
PRIMITIVES = ("INT", "FLOAT", "STRING", "BOOLEAN", "COMBO")
DYNAMIC = ("COMFY_DYNAMICCOMBO_V3",)  # a choice that may bring further widgets; the one taken here brings none

COLUMN, GAP, ROW, SLOT, HEAD = 340, 60, 60, 22, 40  # pixels
# Room for nodes whose text or picture is what they are for: width, and height beside their inputs.
ROOM = {"DistorchClusterStatus": (560, 330), "DistorchPlan": (760, 300), "PreviewImage": (COLUMN, 260), "SaveImage": (COLUMN, 260), "LoadImage": (COLUMN, 260)}
CHART = (760, 330)  # of the PreviewImage below a Plan

# Where the files lie that these nodes name.
FOLDERS = {
    "CLIPLoader": "text_encoders", "DualCLIPLoader": "text_encoders", "TripleCLIPLoader": "text_encoders", "CLIPVisionLoader": "clip_vision",
    "VAELoader": "vae", "LoraLoaderModelOnly": "loras", "LTXVAudioVAELoader": "checkpoints", "LTXAVTextEncoderLoader": "text_encoders",
}

# The same for the loaders whose files are on the cluster.
CLUSTER_FOLDERS = {
    "DistorchLoadDiffusionModel": "diffusion_models", "DistorchLoadCLIP": "text_encoders", "DistorchLoadVAE": "vae", "DistorchLoadControlNet": "controlnet",
}

# Download links by file name, as ComfyUI's own templates give them (comfyui-workflow-templates-json 0.1.123).
DOWNLOADS = pathlib.Path(__file__).with_name("downloads.json")
DEMO_MODEL = "distorch_demo.safetensors"
NOTE = (440, 360)  # pixels


def names() -> list[str]:
    return sorted(p.stem for p in FOLDER.glob("*.json"))


def read(name: str) -> tuple[dict, dict]:
    """The editor's form and the prompt."""
    return tuple(json.loads((FOLDER / folder / f"{name}.json").read_text(encoding="utf-8")) for folder in ("", "api"))


def files(prompt: dict, folders: dict = FOLDERS) -> list[str]:
    """What the menus of its nodes must list, below ComfyUI's models."""
    return [
        f"{'checkpoints' if name == 'ckpt_name' else folders[node['class_type']]}/{value}"
        for node in prompt.values() if node["class_type"] in folders
        for name, value in node["inputs"].items() if isinstance(value, str) and value.endswith(".safetensors")
    ]


def note_text(prompt: dict) -> str:
    """Returns the Markdown that lists the files that a workflow needs, and their folders."""
    links = json.loads(DOWNLOADS.read_text(encoding="utf-8"))

    def items(paths) -> str:
        split = (path.rpartition("/") for path in sorted(set(paths)))
        return "\n".join(f"- `models/{folder}/` " + (f"[{name}]({links[name]})" if name in links else name) for folder, _, name in split)

    models = [path for path in files(prompt, CLUSTER_FOLDERS) if not path.endswith(DEMO_MODEL)]
    if any(node["class_type"] == "DistorchDemoPicture" for node in prompt.values()):
        return "This workflow needs no files and no setup. Press Run. To use your other GPUs, open the distorch tab in the sidebar."
    if not models:
        return "This workflow needs no files. Set up distorch in its sidebar tab, and run it."
    return (
        f"**On one PC of the cluster**, in the ComfyUI that `--comfyui` names:\n\n{items(models)}\n\n"
        + (f"**In this ComfyUI:**\n\n{items(files(prompt))}\n\n" if files(prompt) else "")
        + "Other files of the same model work too: choose them in the loaders."
    )


def with_note(editor: dict, prompt: dict) -> dict:
    """Returns the editor's form with the note on its files at the top left."""
    number, shift = editor["last_node_id"] + 1, NOTE[0] + GAP
    note = {
        "id": number, "type": "MarkdownNote", "pos": [0, 0], "size": list(NOTE), "flags": {}, "order": len(editor["nodes"]), "mode": 0,
        "inputs": [], "outputs": [], "properties": {}, "widgets_values": [note_text(prompt)], "title": "Files",
    }
    moved = [{**node, "pos": [node["pos"][0] + shift, node["pos"][1]]} for node in editor["nodes"]]
    return {**editor, "last_node_id": number, "nodes": [*moved, note]}


def inputs(info: dict) -> list[tuple[str, object, dict, bool]]:
    """Inputs of a node class in order: name, type, options, whether it is a widget."""
    found = []
    for part in ("required", "optional"):
        given = info["input"].get(part) or {}
        for name in (info.get("input_order") or {}).get(part) or given:
            kind, options = given[name][0], given[name][1] if len(given[name]) > 1 else {}
            widget = (isinstance(kind, list) or kind in DYNAMIC or set(kind.split(",")) <= set(PRIMITIVES)) and not options.get("forceInput")
            found.append((name, kind, options, widget))
    return found


def default(kind, options: dict):
    """Returns the value that the editor gives a new widget."""
    if "default" in options:
        return options["default"]
    first = (kind if isinstance(kind, list) else options["options"])[0]
    return first["key"] if isinstance(first, dict) else first


def added(name: str, options: dict) -> list:
    """Values of the widgets that the editor adds behind this one."""
    if name in SEEDS or options.get("control_after_generate"):
        return [AFTER_SEED]
    return [UPLOAD] if options.get("image_upload") else []


def link(value) -> bool:
    return isinstance(value, list) and len(value) == 2 and isinstance(value[0], str)


def to_prompt(editor: dict, classes: dict) -> dict:
    """What the editor would queue."""
    links = {entry[0]: entry for entry in editor["links"]}
    prompt = {}
    for node in editor["nodes"]:
        if node["type"] in ("Note", "MarkdownNote"):
            continue
        values, slots = list(node["widgets_values"]), {s["name"]: s for s in node["inputs"]}
        given = {}
        for name, _, options, widget in inputs(classes[node["type"]]):
            if widget:
                value = values.pop(0)
                for _ in added(name, options):
                    values.pop(0)
                given[name] = value
            if name in slots and slots[name]["link"] is not None:
                _, source, slot, target, place, kind = links[slots[name]["link"]]
                assert target == node["id"] and node["inputs"][place]["name"] == name, f"link {slots[name]['link']} does not end at {name} of node {node['id']}"
                assert kind == slots[name]["type"], f"link {slots[name]['link']} is {kind}"
                given[name] = [str(source), slot]
        assert not values, f"node {node['id']} has {len(values)} values too many"
        prompt[str(node["id"])] = {"class_type": node["type"], "inputs": given}
    for number, source, slot, *_ in editor["links"]:
        output = next(n for n in editor["nodes"] if n["id"] == source)["outputs"][slot]
        assert number in output["links"], f"node {source} does not know of its link {number}"
    return prompt


def room(prompt: dict, key: str) -> tuple[int, int]:
    """A node's width, and what it needs below its inputs."""
    of = prompt[key]["class_type"]
    if of == "PreviewImage" and prompt[prompt[key]["inputs"]["images"][0]]["class_type"] == "DistorchPlan":
        return CHART
    return ROOM.get(of, (COLUMN, 0))


def to_editor(prompt: dict, classes: dict) -> dict:
    """A prompt laid out in columns, as far from its sources as it must be."""
    depth = {}

    def far(key):
        if key not in depth:
            depth[key] = max((far(v[0]) + 1 for v in prompt[key]["inputs"].values() if link(v)), default=0)
        return depth[key]

    # What grows with its text comes last in its column, but for the chart of a plan.
    order = sorted(prompt, key=lambda k: (far(k), prompt[k]["class_type"] == "DistorchClusterStatus", int(k)))
    # A node without sources stands beside what it is for, not at the far left.
    for key in reversed(order):
        users = [depth[k] for k in prompt for v in prompt[k]["inputs"].values() if link(v) and v[0] == key]
        if users:
            depth[key] = max(depth[key], min(users) - 1)
    for key in prompt:
        if room(prompt, key) == CHART:
            depth[key] -= 1
    left, at = {}, 0
    for column in sorted(set(depth.values())):
        left[column] = at
        at += GAP + max(room(prompt, k)[0] for k in prompt if depth[k] == column)
    nodes, links, heights = {}, [], {}
    for place, key in enumerate(order):
        given = prompt[key]
        info = classes[given["class_type"]]
        slots, values = [], []
        for name, kind, options, widget in inputs(info):
            value = given["inputs"].get(name)
            if widget:
                values += [options["default"] if link(value) else value, *added(name, options)]
            if link(value) or not widget:
                slots.append({"name": name, "type": kind, "link": None, **({"widget": {"name": name}} if widget else {})})
        outputs = [{"name": n, "type": t, "links": [], "slot_index": i} for i, (t, n) in enumerate(zip(info["output"], info["output_name"]))]
        height = HEAD + SLOT * (max(len(slots), len(outputs)) + len(values)) + sum(90 for _, _, o, w in inputs(info) if w and o.get("multiline"))
        width, more = room(prompt, key)
        height += more
        column = depth[key]
        top = heights.get(column, 0)
        heights[column] = top + height + ROW
        nodes[key] = {
            "id": int(key), "type": given["class_type"], "pos": [left[column], top], "size": [width, height], "flags": {}, "order": place,
            "mode": 0, "inputs": slots, "outputs": outputs, "properties": {"Node name for S&R": given["class_type"]}, "widgets_values": values,
        }
        if title := given.get("_meta", {}).get("title"):
            nodes[key]["title"] = title
    for key in order:
        for place, slot in enumerate(nodes[key]["inputs"]):
            value = prompt[key]["inputs"].get(slot["name"])
            if link(value):
                number = len(links) + 1
                slot["link"] = number
                nodes[value[0]]["outputs"][value[1]]["links"].append(number)
                links.append([number, int(value[0]), value[1], int(key), place, slot["type"]])
    return {
        "last_node_id": max(int(k) for k in prompt), "last_link_id": len(links), "nodes": [nodes[k] for k in order], "links": links, "groups": [],
        "config": {}, "extra": {}, "version": 0.4,
    }


def write(classes: dict):
    """Gives the prompts the defaults of new widgets, and makes the editor's forms from them."""
    for path in sorted((FOLDER / "api").glob("*.json")):
        prompt = json.loads(path.read_text(encoding="utf-8"))
        for node in prompt.values():
            for name, kind, options, widget in inputs(classes[node["class_type"]]):
                if widget and name not in node["inputs"]:
                    node["inputs"][name] = default(kind, options)
        path.write_text(json.dumps(prompt, indent=1) + "\n", encoding="utf-8")
        editor = with_note(to_editor(prompt, classes), prompt)
        (FOLDER / path.name).write_text(json.dumps(editor, indent=1) + "\n", encoding="utf-8")
