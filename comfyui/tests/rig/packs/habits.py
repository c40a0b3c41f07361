# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack with the habits that make sampling ahead difficult. It does not need distorch."""

import asyncio
import contextlib
import copy
import os
import threading
import zlib
from typing import ClassVar

import comfy.sd
import execution
import folder_paths
import nodes
import script
import server
import torch


def encode(text):
    script.record("encoding", text=text)
    context = torch.randn(1, 5, 64, generator=torch.Generator().manual_seed(zlib.crc32(text.encode())))
    return [[context, {"pooled_output": context.mean(1)}]]


class Text(nodes.Node):
    """Encodes a text without a model."""

    INPUTS = {"text": "STRING"}
    RETURN_TYPES = ("CONDITIONING",)

    def run(self, text):
        return (encode(text),)


class PaidText(Text):
    API_NODE = True


class FickleText(Text):
    """Returns another conditioning in a child, as a node with a counter or a random number does."""

    def run(self, text):
        return super().run(text + " in a child" * (script.name_process() == "child"))


class Counter(nodes.Node):
    """Counts its runs in its object, as a node that numbers files does."""

    INPUTS = {"tag": "INT"}
    RETURN_TYPES = ()
    OUTPUT_NODE = True
    count = 0

    def run(self, tag):
        self.count += 1
        script.record("count", count=self.count)
        return ()


class FickleNumber(nodes.Node):
    RETURN_TYPES = ("FLOAT",)

    def run(self):
        return (0.5 if script.name_process() == "child" else 1.0,)


class Diary(nodes.Node):
    """Appends a line to a file in the output folder, and passes a latent on."""

    INPUTS = {"samples": "LATENT", "line": "STRING"}
    RETURN_TYPES = ("LATENT",)

    def run(self, samples, line):
        with open(os.path.join(folder_paths.get_output_directory(), "diary.txt"), "a", encoding="utf-8") as file:
            file.write(line + "\n")
        return (samples,)


class QuietDiary(Diary):
    def run(self, samples, line):
        with contextlib.suppress(Exception):
            super().run(samples, line)
        return (samples,)


class FlakyPatch(nodes.Node):
    """Passes a model on, but fails the first time that ComfyUI runs it with a seed."""

    INPUTS = {"model": "MODEL", "seed": "INT"}
    RETURN_TYPES = ("MODEL",)
    failed_seeds: ClassVar[set] = set()

    def run(self, model, seed):
        if script.name_process() == "parent" and seed not in self.failed_seeds:
            self.failed_seeds.add(seed)
            raise RuntimeError("the test has made this patch fail")
        return (model,)


class PromptReader(nodes.Node):
    """Encodes the classes of the prompt's nodes, as a pack that reads other nodes' inputs would."""

    INPUTS = {"seed": "INT"}
    HIDDEN = {"prompt": "PROMPT", "extra_pnginfo": "EXTRA_PNGINFO", "key": "API_KEY_COMFY_ORG"}
    RETURN_TYPES = ("CONDITIONING",)

    def run(self, seed, prompt, extra_pnginfo, key):
        script.record("key", key=key)
        return (encode(repr([sorted(node["class_type"] for node in prompt.values()), extra_pnginfo])),)


class Pause(nodes.Node):
    """Waits at the gate of a sampler's first step, without any model."""

    INPUTS = {"seed": "INT"}
    RETURN_TYPES = ()
    OUTPUT_NODE = True

    def run(self, seed):
        script.pass_gate(seed, 0)
        return ()


class AwaitGate(nodes.Node):
    """Passes a latent on when its gate is open, and lets other prompts run meanwhile, as a web service's node does."""

    INPUTS = {"samples": "LATENT", "gate": "INT"}
    RETURN_TYPES = ("LATENT",)

    async def run(self, samples, gate):
        await asyncio.to_thread(script.pass_gate, gate, 0)
        return (samples,)


class InnerPrompt(nodes.Node):
    """Runs a prompt of its own in a second executor."""

    INPUTS = {"samples": "LATENT"}
    RETURN_TYPES = ()
    OUTPUT_NODE = True

    def run(self, samples):
        executor = execution.PromptExecutor(server.PromptServer.instance, execution.CacheType.CLASSIC)
        prompt = {"inner": {"class_type": "Text", "inputs": {"text": "inner"}}}
        thread = threading.Thread(target=asyncio.run, args=(executor.execute_async(prompt, "inner", {}, ["inner"]),))
        thread.start()
        thread.join()
        return ()


class Choice(nodes.Node):
    """Runs only the branch that it chooses."""

    INPUTS = {"first": ("*", {"lazy": True}), "second": ("*", {"lazy": True}), "chosen": "STRING"}
    RETURN_TYPES = ("CONDITIONING",)

    def check_lazy_status(self, chosen, **branches):
        return [chosen]

    def run(self, chosen, **branches):
        return (branches[chosen],)


class SamplerWithModel(nodes.KSampler):
    RETURN_TYPES = ("LATENT", "MODEL")

    def run(self, model, **inputs):
        return (*super().run(model, **inputs), model)


class PreviewingSampler(nodes.KSampler):
    """Shows its image and a text, as the samplers of several packs do. It can also save its latent silently."""

    INPUTS = {**nodes.KSampler.INPUTS, "saves": "BOOLEAN"}
    HIDDEN = nodes.SaveImage.HIDDEN
    OUTPUT_NODE = True

    def run(self, saves, prompt, extra_pnginfo, **inputs):
        (latent,) = super().run(**inputs)
        if saves:
            nodes.SaveLatent().run(latent, filename_prefix="silent", prompt=None, extra_pnginfo=None)
        images = latent["samples"][:, :3].movedim(1, -1).sigmoid()
        previews = nodes.PreviewImage().run(images, prompt, extra_pnginfo)["ui"]["images"]
        return {"ui": {"previews": previews, "text": ["sampled"]}, "result": (latent,)}


class CountingSampler(nodes.KSampler):
    """Counts its runs before it samples, as a sampler that cycles through styles does."""

    count = 0

    def run(self, **inputs):
        CountingSampler.count += 1
        script.record("count", count=CountingSampler.count)
        return super().run(**inputs)


class MessagingSampler(nodes.KSampler):
    """Shows something, which only running it reveals."""

    def run(self, **inputs):
        server.PromptServer.instance.send_sync("habits.sampled", {})
        return super().run(**inputs)


class FastSampler(nodes.KSampler):
    """Changes a setting of PyTorch for all later prompts."""

    def run(self, **inputs):
        torch.set_float32_matmul_precision("high")
        return super().run(**inputs)


class LoraStack(nodes.LoraLoaderModelOnly):
    """Only patches a clone, as the LoRA loaders of most packs do."""

    def run(self, **inputs):
        return super().run(**inputs)


class ScaleWeight(nodes.Node):
    """Writes into a part of a weight that no sample covers."""

    INPUTS = {"model": "MODEL"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model):
        weight = next(value for name, value in model.model.stored.items() if name.endswith("final_layer.linear.weight"))
        weight.data[len(weight) // 2 :] *= 2
        return (model,)


class ReplacingSampler(nodes.KSampler):
    """Replaces one of ComfyUI's functions while it samples."""

    def run(self, **inputs):
        original = nodes.make_latent
        nodes.make_latent = lambda samples: original(samples * 1.0)
        try:
            return super().run(**inputs)
        finally:
            nodes.make_latent = original


class ShiftInPlace(nodes.Node):
    """Changes the cached model for later prompts too, in a way that no snapshot shows."""

    INPUTS = {"model": "MODEL", "shift": "FLOAT"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model, shift):
        model.model.model_sampling = copy.copy(model.model.model_sampling)
        model.model.model_sampling.shift += shift
        return (model,)


class HalveInPlace(nodes.Node):
    """Writes into the latent that it receives."""

    INPUTS = {"samples": "LATENT"}
    RETURN_TYPES = ("LATENT",)

    def run(self, samples):
        samples["samples"].mul_(0.5)
        return (samples,)


class Adapter(nodes.Node):
    """Encodes an image with a model and returns a patched model, as an IPAdapter does.

    habit is "", or names what it also changes in place: "modules" or "input".
    """

    INPUTS = {"model": "MODEL", "image": "IMAGE", "habit": "STRING"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model, image, habit):
        script.record("adapter")
        encoder = object.__new__(comfy.sd.VAE)  # Its constructor would draw random numbers on the double's GPU.
        encoder.first_stage_model = torch.nn.Identity()
        shift = float(encoder.decode(image).mean())
        if habit == "modules":
            model.model.diffusion_model.tuning = 1.0
        patched = model if habit == "input" else model.clone()
        patched.model_options["adapter_shift"] = patched.model_options.get("adapter_shift", 0) + shift
        return (patched,)


class AdaptedSampler(nodes.KSampler):
    """Adds the effect of the adapters to its result."""

    def run(self, model, **inputs):
        return ({"samples": super().run(model, **inputs)[0]["samples"] + model.model_options["adapter_shift"]},)


class WrapperLoader(nodes.UNETLoader):
    """Has its own type of model."""

    RETURN_TYPES = ("WRAPPERMODEL",)

    def run(self, **inputs):
        return ({"patcher": super().run(**inputs)[0], "shift": 0.0},)


class WrapperShift(nodes.Node):
    """Is cheap."""

    INPUTS = {"model": "WRAPPERMODEL", "shift": "FLOAT"}
    RETURN_TYPES = ("WRAPPERMODEL",)

    def run(self, model, shift):
        return ({**model, "shift": shift},)


class WrapperSampler(nodes.KSampler):
    INPUTS = {**nodes.KSampler.INPUTS, "model": "WRAPPERMODEL"}

    def run(self, model, **inputs):
        return ({"samples": super().run(model["patcher"], **inputs)[0]["samples"] + model["shift"]},)


class CountingPatch(nodes.Node):
    """Is cheap, and records that it has run."""

    INPUTS = {"model": "MODEL", "image": "IMAGE", "seed": "INT"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model, image, seed):
        script.record("counted")
        return (model.clone(),)


class PassModel(nodes.Node):
    INPUTS = {"model": "MODEL"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model):
        return (model,)


class TunedText(Text):
    """Changes a module differently in each process."""

    INPUTS = {"model": "MODEL", "seed": "INT"}

    def run(self, model, seed):
        model.model.diffusion_model.tuning = Text if script.name_process() == "child" else TunedText
        return super().run("a circle")


class NotedSampler(nodes.KSampler):
    """Adds the length of a file, which no input names, to its result."""

    def run(self, **inputs):
        with open(os.path.join(folder_paths.get_output_directory(), "note.txt"), encoding="utf-8") as file:
            length = len(file.read())
        return ({"samples": super().run(**inputs)[0]["samples"] + length},)


class ConfiguredSampler(nodes.KSampler):
    """Adds the length of its pack's settings to its result. It reads them once, and ignores a failure."""

    length = None

    def run(self, **inputs):
        if ConfiguredSampler.length is None:
            try:
                with open(os.path.join(os.path.dirname(__file__), "settings.txt"), encoding="utf-8") as file:
                    ConfiguredSampler.length = len(file.read())
            except OSError:
                ConfiguredSampler.length = 0
        return ({"samples": super().run(**inputs)[0]["samples"] + ConfiguredSampler.length},)


class LaterConfiguredSampler(ConfiguredSampler):
    """Uses the settings that another node has read."""


class ListingSampler(nodes.KSampler):
    """Lists a folder of models for its inputs' choices, as loaders do."""

    @classmethod
    def INPUT_TYPES(cls):
        folder_paths.get_filename_list("loras")
        return super().INPUT_TYPES()


class PickingSampler(ListingSampler):
    """Its result may depend on the choices of its inputs, as that of a random LoRA picker does."""

    def run(self, **inputs):
        self.INPUT_TYPES()
        return super().run(**inputs)


class Joined(nodes.Node):
    INPUTS = {"first": "STRING", "second": "STRING"}
    RETURN_TYPES = ("STRING",)

    def run(self, first, second):
        return (first + second,)


class LenientLora(nodes.Node):
    """Silently skips a LoRA that its PC lacks."""

    RETURN_TYPES = ("MODEL",)

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"model": ("MODEL",), "name": (["None", *folder_paths.get_filename_list("loras")],)}}

    def run(self, model, name):
        is_found = folder_paths.get_full_path("loras", name)
        return nodes.LoraLoaderModelOnly().run(model, name, 0.8) if is_found else (model,)


class SearchingSampler(nodes.KSampler):
    """Its result depends on a model that no input names."""

    def run(self, **inputs):
        has_model = folder_paths.get_full_path("loras", "optional.safetensors") is not None
        return ({"samples": super().run(**inputs)[0]["samples"] + has_model},)


class WatchingSampler(nodes.KSampler):
    """Depends on something that only its IS_CHANGED shows. That differs between the processes with a cfg of 2."""

    @classmethod
    def IS_CHANGED(cls, cfg, **inputs):
        return script.name_process() if cfg == 2 else float("nan")


class Photo(nodes.Node):
    INPUTS = {"seed": "INT"}
    RETURN_TYPES = ("IMAGE",)

    def run(self, seed):
        return (torch.rand(1, 32, 32, 3, generator=torch.Generator().manual_seed(seed)),)


class PlacedText(Text):
    """Chooses a GPU by its number. A child has only one."""

    INPUTS = {"text": "STRING", "device": "STRING"}

    def run(self, text, device):
        if script.name_process() == "child" and device != "cuda:0":
            raise RuntimeError("invalid device ordinal")
        return super().run(text)


class Scribble(nodes.Node):
    """Writes into its input, and passes a number on."""

    INPUTS = {"samples": "LATENT"}
    RETURN_TYPES = ("FLOAT",)

    def run(self, samples):
        samples["samples"][0, 0, 0, 1] += script.name_process() == "parent"
        return (0.5,)


class RepeatingSampler(nodes.Node):
    """Samples, and adds a view with many copies of its result. That view takes memory only when it is sent."""

    INPUTS = {**nodes.KSampler.INPUTS, "copies": "INT"}
    RETURN_TYPES = ("LATENT",)

    def run(self, copies, **inputs):
        (latent,) = nodes.KSampler().run(**inputs)
        return ({**latent, "copies": latent["samples"].expand(copies, -1, -1, -1)},)


NODE_CLASS_MAPPINGS = {name: value for name, value in globals().items() if hasattr(value, "RETURN_TYPES")}
