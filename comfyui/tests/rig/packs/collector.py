# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack that hooks the executor, as packs that write metadata do. Its name makes it load before distorch."""

import copy
import json

import execution
import nodes
import script

STOCK_EXECUTE = execution.PromptExecutor.execute_async
STOCK_MAP = execution._async_map_node_over_list

seen = {}


async def execute(self, prompt, prompt_id, extra_data, *args):
    seen["prompt"] = prompt
    if extra_data.get("steps"):
        prompt = copy.deepcopy(prompt)
        prompt["sampler"]["inputs"]["steps"] = extra_data["steps"]
    return await STOCK_EXECUTE(self, prompt, prompt_id, extra_data, *args)


async def map_node_over_list(prompt_id, unique_id, obj, input_data_all, func, **options):
    if prompt_id is not None:
        texts = {name: values[0] for name, values in input_data_all.items() if isinstance(values[0], str)}
        name = (obj if isinstance(obj, type) else type(obj)).__name__
        script.record("hooked", node=unique_id, name=name, texts=texts)
    return await STOCK_MAP(prompt_id, unique_id, obj, input_data_all, func, **options)


def describe(prompt):
    return {node: {"class_type": value["class_type"], "inputs": value["inputs"]} for node, value in prompt.items()}


class DescribePrompt(nodes.Node):
    """Encodes the whole prompt, so a child's job is used only if the child has seen the same."""

    HIDDEN = {"dynprompt": "DYNPROMPT"}
    RETURN_TYPES = ("CONDITIONING",)

    def run(self, dynprompt):
        listed = {node: dynprompt.get_node(node) for node in dynprompt.all_node_ids()}
        ways = [describe(prompt) for prompt in (seen["prompt"], dynprompt.original_prompt, listed)]
        return nodes.NODE_CLASS_MAPPINGS["Text"]().run(json.dumps(ways, sort_keys=True))


class NameModel(nodes.Node):
    """Follows the link of its own input to the loader."""

    INPUTS = {"model": "MODEL", "after": "LATENT"}
    HIDDEN = {"dynprompt": "DYNPROMPT", "prompt": "PROMPT", "own_id": "UNIQUE_ID"}
    RETURN_TYPES = ()
    OUTPUT_NODE = True

    def run(self, model, after, dynprompt, prompt, own_id):
        source = dynprompt.get_node(own_id)["inputs"]["model"][0]
        names = [loader["inputs"]["unet_name"] for loader in (dynprompt.get_node(source), prompt[source])]
        script.record("named", names=names, is_local=not hasattr(model, "forms"))
        return ()


class LoaderWithName(nodes.UNETLoader):
    RETURN_TYPES = ("MODEL", "STRING")

    def run(self, unet_name, weight_dtype):
        return (*super().run(unet_name, weight_dtype), unet_name)


execution.PromptExecutor.execute_async = execute
execution._async_map_node_over_list = map_node_over_list
NODE_CLASS_MAPPINGS = {
    "DescribePrompt": DescribePrompt,
    "NameModel": NameModel,
    "UNet loader with Name (Image Saver)": LoaderWithName,
}
