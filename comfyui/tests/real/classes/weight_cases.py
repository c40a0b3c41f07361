# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that change, combine, read or save the weights of a checkpoint's MODEL, CLIP and VAE."""

import pathlib
import tempfile

import comfy.cldm.cldm
import comfy.hooks
import comfy.ops
import comfy.sample
import comfy.sd
import comfy.utils
import encoder_cases
import folder_paths
import harness
import nodes
import part_cases
import small
import torch
from comfy_extras import nodes_hooks, nodes_lora_extract, nodes_model_merging
from harness import noise

TEXT = [[noise(1, 7, encoder_cases.WIDTH), {}]]
# ComfyUI's merges take time that grows with the square of the number of weights.
FEW_BLOCKS = dict(channel_mult=[1], num_res_blocks=[1], transformer_depth=[1], transformer_depth_output=[0, 0])


def make_lora(model, clip, seed: int, is_dora: bool = False) -> dict:
    """Returns a LoRA for the layers of all attention modules, and for the U-Net's first convolutions."""
    weights = model.model.state_dict() | clip.cond_stage_model.state_dict(prefix="text_encoders.")
    tensors = {}
    for i, (key, weight) in enumerate(weights.items()):
        if weight.dim() > 1 and ("attn" in key or "in_layers" in key):
            rows, name = len(weight), key.removesuffix("weight")
            tensors[f"{name}lora_up.weight"] = noise(rows, 3, seed=seed + i).half() / 8
            tensors[f"{name}lora_down.weight"] = noise(3, weight[0].numel(), seed=seed - i).half() / 8
            tensors[f"{name}alpha"] = torch.tensor(1.0 + i % 2)
            if is_dora and weight.dim() == 2:
                tensors[f"{name}dora_scale"] = 1 + noise(rows, 1) / 10
    return tensors


def schedule(hooks, *strengths):
    keyframes = comfy.hooks.HookKeyframeGroup()
    for i, strength in enumerate(strengths):
        keyframes.add(comfy.hooks.HookKeyframe(strength, i / (len(strengths) + 1)))
    hooks.set_keyframes_on_hooks(keyframes)
    return hooks


def encode(clip):
    with encoder_cases.folding_tokens():
        return encoder_cases.encode(clip, "a red circle")


def sample(model, during, positive=TEXT, negative=TEXT):
    x = noise(1, 4, 8, 8)
    return comfy.sample.sample(
        model, x, 3, 2.0, "euler", "simple", positive, negative, 0 * x, disable_pbar=True,
        callback=lambda step, *_: during() if step == 1 else None,
    )  # fmt: skip


def masked_hooks(first, second, local, during):
    """A scheduled LoRA on one half and a DoRA on the other, over an ordinary LoRA.

    Interpolated strengths are tensors.
    """
    model = comfy.sd.load_lora_for_models(first[0], None, make_lora(*local[:2], 1000), 0.5, 0)[0]
    left = schedule(comfy.hooks.create_hook_lora(make_lora(*local[:2], 2000), 0.9, 0), 0.0, 1.0, torch.tensor(0.3))
    right = schedule(comfy.hooks.create_hook_lora(make_lora(*local[:2], 3000, True), 1.0, 0), 1.0, torch.tensor(0.6))
    mask = (torch.arange(8) < 4).float().expand(1, 8, 8)
    halves = [
        comfy.hooks.set_conds_props([TEXT], 1.0, "default", m, hooks)[0][0]
        for m, hooks in ((mask, left), (1 - mask, right))
    ]
    return sample(model, during, halves)


def clip_hooks(first, second, local, during):
    """A scheduled LoRA and another checkpoint as a LoRA. Afterwards the CLIP and the MODEL are unchanged."""
    model, clip, _ = first
    weights = map(comfy.hooks.get_patch_weights_from_model, (local[0], local[1].patcher))
    hooks = schedule(comfy.hooks.create_hook_lora(make_lora(*local[:2], 2000), 0.9, 0.7), 1.0, torch.tensor(0.3))
    hooks = hooks.clone_and_combine(comfy.hooks.create_hook_model_as_lora(*weights, 0.2, 0.3))
    scheduled, fixed = (
        encode(nodes_hooks.SetClipHooks().apply_hooks(clip, flag, True, hooks)[0]) for flag in (True, False)
    )
    return scheduled, fixed, sample(model, during, scheduled), encode(clip), sample(model, int)


def merge(a, b, lora):
    model, clip = comfy.sd.load_lora_for_models(*b[:2], lora, 0.5, 0.5)
    encode(clip)  # the merge must not find the LoRA in the loaded weights as well
    model = nodes_model_merging.ModelMergeBlocks().merge(a[0], model, input=0.3, middle=1.0, out=0.0)[0]
    return model, nodes_model_merging.CLIPMergeSimple().merge(a[1], clip, 0.4)[0]


def merges(first, second, local, during):
    during()
    results = []
    for a, b in ((first, second), (first, local), (local, first)):
        model, clip = merge(a, b, make_lora(*local[:2], 1000))
        results.append(sample(model, int, encode(clip)))
    difference = nodes_model_merging.ModelSubtract().merge(second[0], first[0], 0.5)[0]
    return results, sample(nodes_model_merging.ModelAdd().merge(first[0], difference)[0], int)


def saves(first, second, local, during):
    model, clip = merge(first, second, make_lora(*local[:2], 1000))
    with tempfile.TemporaryDirectory() as folder:
        for name, *inputs in (
            ("CheckpointSave", model, clip, first[2]),
            ("ModelSave", first[0]),
            ("CLIPSave", clip),
            ("VAESave", first[2]),
        ):
            node = getattr(nodes_model_merging, name)()
            node.output_dir = folder
            node.save(*inputs, name)
        lora = nodes_lora_extract.calc_lora_model(
            model, 2, "diffusion_model.out.", "", {}, nodes_lora_extract.LORAType.STANDARD, True
        )
        comfy.utils.save_torch_file(lora, f"{folder}/lora.safetensors")
        files = [comfy.utils.load_torch_file(str(path)) for path in sorted(pathlib.Path(folder).iterdir())]
        # ComfyUI loads no text projection from this checkpoint, and saves uninitialised memory.
        saved = [[file[key].clone() for key in sorted(file) if "text_projection" not in key] for file in files]
    return saved, sample(first[0], during)


def difference_controlnet(first, second, local, during):
    """The loader adds the weights of the MODEL, including its LoRA."""
    model = comfy.sd.load_lora_for_models(first[0], None, make_lora(*local[:2], 1000), 0.5, 0)[0]
    settings = {k: v for k, v in model.model.model_config.unet_config.items() if k != "out_channels"}
    weights = comfy.cldm.cldm.ControlNet(
        **settings, hint_channels=3, operations=comfy.ops.disable_weight_init
    ).state_dict(prefix="control_model.")
    harness.save(
        pathlib.Path(folder_paths.models_dir, "controlnet", "a.safetensors"), weights | {"difference": torch.ones(1)}
    )
    net = nodes.DiffControlNetLoader().load_controlnet(model, "a.safetensors")[0]
    return sample(
        model,
        during,
        *nodes.ControlNetApplyAdvanced().apply_controlnet(TEXT, TEXT, net, small.image(1, 64, 64), 0.6, 0, 1),
    )


def pseudo_inverse(first, second, local, during):
    """Workers lack the operation. It is used before the sampling, and in each forward."""
    model = first[0].clone()
    weight = model.get_model_object("diffusion_model.time_embed.0").weight
    inverse = torch.linalg.pinv(weight.data.to(torch.float64))
    model.set_model_input_block_patch(
        lambda h, _: h * (1 + torch.linalg.pinv(weight).abs().max()) + inverse.float().std()
    )
    return inverse, torch.nn.functional.linear(noise(5, weight.shape[1]), weight), sample(model, during)


class Weights(part_cases.Checkpoint):
    """The workflow gets two checkpoints of the side under test, and the second one from ComfyUI's loader too."""

    members = (
        part_cases.find_model("SD15", context_dim=encoder_cases.WIDTH, **FEW_BLOCKS),
        *part_cases.Checkpoint.members[1:],
    )
    limits = {**encoder_cases.LIMITS, "num_hidden_layers": 2}

    def __init__(self, workflow):
        self.name, self.workflow = f"weights/{workflow.__name__}", workflow

    def write(self, folder):
        super().write(folder)
        weights = comfy.utils.load_torch_file(f"{folder}/checkpoints/a.safetensors")
        harness.save(folder / "checkpoints" / "b.safetensors", dict(reversed(weights.items())))

    def load(self, side):
        files = ((side, "a"), (side, "b"), (harness.Side(), "b"))
        return [
            s.node("CheckpointLoaderSimple", "DistorchLoadCheckpoint", ckpt_name=f"{name}.safetensors")
            for s, name in files
        ]

    def run(self, loaded, during):
        return self.workflow(*loaded, during)


def classes():
    return []


def cases():
    return list(map(Weights, (masked_hooks, clip_hooks, merges, saves, difference_controlnet, pseudo_inverse)))
