# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack whose nodes sample, load or patch models as those of popular packs do. It does not need distorch."""

import comfy.samplers
import nodes
import torch

CALLS = []
OFFSET = 0.0


def leave_mask(sigma, mask, extra_options):
    return mask


class FaceDetector:
    def find(self, count):
        return range(count)


class LoadDetector(nodes.Node):
    RETURN_TYPES = ("BBOX_DETECTOR",)

    def run(self):
        return (FaceDetector(),)


class Detailer(nodes.Node):
    """Samples a corner of its latent once for each face, with a clone of its model and a text of its own.

    side is that of a face in the latent. habit is "", or names what it changes first: "lora" or "module".
    """

    INPUTS = {**nodes.KSampler.INPUTS, "detector": "BBOX_DETECTOR", "faces": "INT", "side": "INT", "habit": "STRING"}
    RETURN_TYPES = ("LATENT",)

    def run(self, model, positive, latent_image, seed, detector, faces, side, habit, **settings):
        model = model.clone()
        model.model_options["denoise_mask_function"] = leave_mask
        if habit == "lora":
            (model,) = nodes.LoraLoaderModelOnly().run(model, "style.safetensors", 0.5)
        schedule = model.model.model_sampling
        shift = schedule.shift
        schedule.shift += habit == "module"
        samples = latent_image["samples"].clone()
        for face in detector.find(faces):
            text = [[positive[0][0] * (1 + face / 10), positive[0][1]]]
            latent = {"samples": samples[..., :side, :side].clone()}
            (result,) = nodes.KSampler().run(model, seed + face, positive=text, latent_image=latent, **settings)
            samples[..., :side, :side] = result["samples"]
        schedule.shift = shift
        return (nodes.make_latent(samples),)


class LoopingSampler(nodes.KSampler):
    """Gives ComfyUI's guider a loop of its own."""

    def run(self, model, seed, cfg, positive, negative, latent_image, **settings):
        def loop(*args, **kwargs):
            return comfy.samplers.sample_euler(*args, **kwargs)

        guider = comfy.samplers.CFGGuider(model)
        guider.inner_set_conds({"positive": positive, "negative": negative})
        guider.cfg = cfg
        latent = latent_image["samples"]
        noise = torch.randn(latent.shape, generator=torch.Generator().manual_seed(seed))
        samples = guider.sample(noise, latent, comfy.samplers.KSAMPLER(loop), torch.tensor([1.0, 0.5, 0.0]), seed=seed)
        return (nodes.make_latent(samples),)


class PaddingSampler(nodes.KSampler):
    """Changes a setting of its model after the first step, and restores it at the end."""

    def run(self, model, seed, cfg, positive, negative, latent_image, **settings):
        def change(*_):
            network.gain = 0.5

        network = model.model.diffusion_model
        guider = comfy.samplers.CFGGuider(model)
        guider.inner_set_conds({"positive": positive, "negative": negative})
        guider.cfg = cfg
        latent = latent_image["samples"]
        noise = torch.randn(latent.shape, generator=torch.Generator().manual_seed(seed))
        sampler = comfy.samplers.sampler_object("euler")
        samples = guider.sample(noise, latent, sampler, torch.tensor([1.0, 0.5, 0.0]), None, change, seed=seed)
        del network.gain
        return (nodes.make_latent(samples),)


class FadingSampler(nodes.KSampler):
    """Makes three steps, of which only the first one has guidance."""

    def run(self, model, seed, cfg, positive, negative, latent_image, **settings):
        def end_guidance(*_):
            guider.cfg = 1

        guider = comfy.samplers.CFGGuider(model)
        guider.inner_set_conds({"positive": positive, "negative": negative})
        guider.cfg = cfg
        latent = latent_image["samples"]
        noise = torch.randn(latent.shape, generator=torch.Generator().manual_seed(seed))
        sampler = comfy.samplers.sampler_object("euler")
        samples = guider.sample(noise, latent, sampler, torch.linspace(1, 0, 4), None, end_guidance, seed=seed)
        return (nodes.make_latent(samples),)


class RowPatch(nodes.Node):
    """Shifts the positive rows, as an IPAdapter does. habit is "", or names what it also does in the last step only."""

    INPUTS = {"model": "MODEL", "habit": "STRING"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model, habit):
        kept = []
        layer = torch.nn.Identity()
        layer.cache = {}

        def wrap(apply, arguments):
            x, sigma, inputs = arguments
            output = apply(x, sigma, inputs)
            is_negative = torch.tensor(inputs["transformer_options"]["cond_or_uncond"]).view(-1, 1, 1, 1)
            output = output + (0 if habit == "only mixes" else 0.1) * (1 - is_negative)
            if sigma[0] > inputs["transformer_options"]["sample_sigmas"][-2]:
                return output
            if habit == "closure":
                kept.append(len(x))
            if habit == "module":
                model.model.diffusion_model.calls = getattr(model.model.diffusion_model, "calls", 0) + 1
            if habit == "variable":
                CALLS.append(len(x))
            if habit == "offset":
                output = output + OFFSET
            if habit == "layer":
                layer.cache[len(layer.cache)] = output
            if habit == "assignment":
                RowPatch.last_output = output
            return output + is_negative * (output.mean(0) - output) if habit.endswith("mixes") else output

        patched = model.clone()
        patched.model_options["model_function_wrapper"] = wrap
        return (patched,)


class SetOffset(nodes.Node):
    """No partner runs it, because no model depends on it."""

    INPUTS = {"samples": "LATENT", "value": "FLOAT"}
    RETURN_TYPES = ("LATENT",)

    def run(self, samples, value):
        global OFFSET  # noqa: PLW0603
        OFFSET = value
        return (samples,)


class UnlistedLoader(nodes.UNETLoader):
    def run(self, **inputs):
        return super().run(**inputs)


class PipeLoader(nodes.UNETLoader):
    RETURN_TYPES = ("PIPE_LINE", "MODEL")

    def run(self, **inputs):
        (model,) = super().run(**inputs)
        return {"model": model}, model


class PipeSampler(nodes.Node):
    """Is an output node, as Easy-Use's samplers are."""

    INPUTS = {"pipe": "PIPE_LINE", **{name: kind for name, kind in nodes.KSampler.INPUTS.items() if name != "model"}}
    RETURN_TYPES = ("LATENT", "PIPE_LINE")
    OUTPUT_NODE = True

    def run(self, pipe, **inputs):
        return (*nodes.KSampler().run(pipe["model"], **inputs), dict(pipe))


NODE_CLASS_MAPPINGS = {name: value for name, value in globals().items() if hasattr(value, "RETURN_TYPES")}
