# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the prompt in the ways of packs that write metadata. The nodes' names end with the name of this file's link."""

import json
import os
import zlib

import execution
from comfy_execution.progress import get_progress_state

SUFFIX = os.path.basename(__file__).removesuffix(".py")
STOCK_EXECUTOR = execution.PromptExecutor.execute_async
STOCK_EXECUTE = execution.execute
STOCK_INPUTS = execution.get_input_data
STOCK_OUTPUTS = execution.get_output_data
STOCK_MAP = execution._async_map_node_over_list

prompts = {}  # of the running prompt, by the hook that got it
calls = []  # the hook, node id, class name and constant inputs of each call for the running prompt


def note_call(hook, node, cls, inputs):
    constants = {name: value for name, value in inputs.items() if isinstance(value, (str, int, float))}
    calls.append([hook, node, (cls if isinstance(cls, type) else type(cls)).__name__, constants])


async def execute_prompt(self, prompt, *args, **kwargs):
    calls.clear()
    prompts["executor"] = prompt
    if any(node["inputs"].get("edited_by") == SUFFIX for node in prompt.values()):
        prompt = json.loads(json.dumps(prompt).replace('"steps": 2', '"steps": 3'))
    return await STOCK_EXECUTOR(self, prompt, *args, **kwargs)


async def execute(server, dynprompt, caches, current_item, *args, **kwargs):
    prompts["execute"] = dynprompt.original_prompt
    dynprompt.get_node(current_item)
    return await STOCK_EXECUTE(server, dynprompt, caches, current_item, *args, **kwargs)


def get_input_data(inputs, class_def, unique_id, *args, **kwargs):
    note_call("get_input_data", unique_id, class_def, inputs)
    return STOCK_INPUTS(inputs, class_def, unique_id, *args, **kwargs)


async def get_output_data(prompt_id, unique_id, obj, input_data_all, *args, **kwargs):
    note_call("get_output_data", unique_id, obj, {name: values[0] for name, values in input_data_all.items()})
    return await STOCK_OUTPUTS(prompt_id, unique_id, obj, input_data_all, *args, **kwargs)


async def map_node_over_list(prompt_id, unique_id, obj, input_data_all, *args, **kwargs):
    note_call("map_node_over_list", unique_id, obj, {name: values[0] for name, values in input_data_all.items()})
    return await STOCK_MAP(prompt_id, unique_id, obj, input_data_all, *args, **kwargs)


execution.PromptExecutor.execute_async = execute_prompt
execution.execute = execute
execution.get_input_data = get_input_data
execution.get_output_data = get_output_data
execution._async_map_node_over_list = map_node_over_list


def read_prompts(prompt, dynprompt):
    """Returns the class and inputs of all nodes, for each way to read them."""
    ways = {
        **prompts,
        "PROMPT": prompt,
        "get_node": {node: dynprompt.get_node(node) for node in dynprompt.all_node_ids()},
        "original_prompt": dynprompt.original_prompt,
        "progress": get_progress_state().dynprompt.get_original_prompt(),
    }
    return {
        way: {node: {"class_type": value["class_type"], "inputs": value["inputs"]} for node, value in nodes.items()}
        for way, nodes in ways.items()
    }


class ShowMetadata:
    RETURN_TYPES = ()
    FUNCTION = "run"
    OUTPUT_NODE = True

    @classmethod
    def INPUT_TYPES(cls):
        hidden = {"prompt": "PROMPT", "dynprompt": "DYNPROMPT"}
        return {"required": {"after": ("IMAGE", {}), "model": ("MODEL", {})}, "hidden": hidden}

    def run(self, after, model, prompt, dynprompt):
        file = os.path.basename(model.cached_patcher_init[1][0])
        metadata = {"prompts": read_prompts(prompt, dynprompt), "calls": calls, "file": file}
        return {"ui": {"text": [json.dumps(metadata)]}}


class SeedFromPrompt:
    """Returns a checksum of the loaders, so a child's job is used only if the child has seen the same ones."""

    RETURN_TYPES = ("INT",)
    FUNCTION = "run"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {}, "hidden": {"prompt": "PROMPT", "dynprompt": "DYNPROMPT"}}

    def run(self, prompt, dynprompt):
        ways = read_prompts(prompt, dynprompt)
        loaders = {way: {n: v for n, v in nodes.items() if "Load" in v["class_type"]} for way, nodes in ways.items()}
        return (zlib.crc32(json.dumps(loaders, sort_keys=True).encode()),)


NODE_CLASS_MAPPINGS = {cls.__name__ + SUFFIX: cls for cls in (ShowMetadata, SeedFromPrompt)}
