# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later
"""Prints placement/planner/workflow/sizes.go: the sizes and work of text encoders and VAEs.

    PYTHON comfyui/tests/part_sizes.py COMFYUI_DIR | sed -n '/^.. Copyright/,$p' |
        gofmt > placement/planner/workflow/sizes.go

It builds ComfyUI's own classes on PyTorch's meta device, counts their parameters, and traces a decoding.
"""

import json
import math
import sys
import weakref
from pathlib import Path
from unittest import mock

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

COMFYUI = Path(sys.argv.pop())
sys.path.insert(0, str(COMFYUI))
sys.argv += ["--cpu", "--use-pytorch-cross-attention"]
import comfy.options  # noqa: E402

comfy.options.enable_args_parsing()
import comfy.clip_model  # noqa: E402
import comfy.ops  # noqa: E402
import comfy.sd  # noqa: E402
import comfyui_version  # noqa: E402
from comfy.ldm.wan import vae, vae2_2  # noqa: E402
from comfy.text_encoders import llama, t5  # noqa: E402

OPS = comfy.ops.manual_cast
BF16 = torch.bfloat16


def count(module):
    return sum(p.numel() for p in module.parameters())


def encoders():
    """Yields a Go name, a title, the source, the model, its layers and its widths.

    The model has no vision tower and no language head.
    """
    for name, title, file in (
        ("clipL", "CLIP-L", "sd1_clip_config.json"),
        ("clipG", "CLIP-G", "clip_config_bigg.json"),
    ):
        config = json.loads((COMFYUI / "comfy" / file).read_text())
        model = comfy.clip_model.CLIPTextModel(config, BF16, "meta", OPS)
        yield (
            name,
            title,
            f"comfy/{file}",
            model,
            model.text_model.encoder.layers,
            config["hidden_size"],
            config["intermediate_size"],
        )
    for name, title, file in (
        ("t5XXL", "T5-XXL", "t5_config_xxl.json"),
        ("umt5XXL", "UMT5-XXL", "umt5_config_xxl.json"),
    ):
        config = json.loads((COMFYUI / "comfy/text_encoders" / file).read_text())
        model = t5.T5(config, BF16, "meta", OPS)
        yield name, title, f"comfy/text_encoders/{file}", model, model.encoder.block, config["d_model"], config["d_ff"]
    for name, title, config in (
        ("llama3", "Llama 3 8B", llama.Llama2Config()),
        # FLUX.2 reads no later layer.
        ("mistral3", "Mistral Small 3", llama.Mistral3Small24BConfig(num_hidden_layers=30)),
        ("qwen25VL", "Qwen2.5-VL 7B", llama.Qwen25_7BVLI_Config()),
        ("qwen3Small", "Qwen3 4B", llama.Qwen3_4BConfig()),
        ("qwen3Large", "Qwen3 8B", llama.Qwen3_8BConfig()),
        ("qwen3VLSmall", "Qwen3-VL 4B", llama.Qwen3VL_4BConfig()),
        ("qwen3VLLarge", "Qwen3-VL 8B", llama.Qwen3VL_8BConfig()),
        ("gemma2", "Gemma 2 2B", llama.Gemma2_2B_Config()),
        ("gemma3", "Gemma 3 12B", llama.Gemma3_12B_Config()),
    ):
        config.lm_head = False
        model = llama.Llama2_(config, device="meta", dtype=BF16, ops=OPS)
        source = f"{type(config).__name__} in comfy/text_encoders/llama.py"
        yield name, title, source, model, model.layers, config.hidden_size, config.intermediate_size


class Trace(TorchDispatchMode):
    """Counts the FLOPs of convolutions, products and attention, and the peak of live bytes."""

    def __init__(self):
        super().__init__()
        self.flops, self.live, self.peak, self.seen = 0, 0, 0, set()

    def release(self, key, size):
        self.seen.discard(key)
        self.live -= size

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        name = func.overloadpacket.__name__
        if name == "scaled_dot_product_attention":  # a fused kernel stores no scores
            out = torch.empty_like(args[0])
            self.flops += 4 * out.numel() * args[1].shape[-2]
        else:
            out = func(*args, **(kwargs or {}))
        if name in ("conv2d", "conv3d", "convolution", "linear"):
            self.flops += 2 * out.numel() * math.prod(args[1].shape[1:])
        read = {id(t.untyped_storage()) for t in tree_leaves(args) if isinstance(t, torch.Tensor)}
        for storage in (t.untyped_storage() for t in tree_leaves(out) if isinstance(t, torch.Tensor)):
            if id(storage) not in self.seen | read:
                self.seen.add(id(storage))
                self.live += storage.nbytes()
                weakref.finalize(storage, self.release, id(storage), storage.nbytes())
        self.peak = max(self.peak, self.live)
        return out


def detected(shapes):
    """Returns the model that ComfyUI's VAE loader builds for a file with these tensors."""
    with mock.patch.object(torch.nn.Module, "load_state_dict", return_value=([], [])):
        state = {key: torch.empty(shape) for key, shape in shapes.items()}
        return comfy.sd.VAE(sd=state, device=torch.device("meta"), dtype=BF16).first_stage_model


class QwenImage21(torch.nn.Module):
    """WAN 2.2's decoder with the widths of diffusers' AutoencoderKLQwenImage21, and with 2D kernels like it."""

    def __init__(self):
        super().__init__()
        real = vae.CausalConv3d.__init__

        def flat(conv, inputs, outputs, kernel, **options):
            side = kernel if isinstance(kernel, int) else kernel[-1]
            real(conv, inputs, outputs, (1, side, side), padding=(0, side // 2, side // 2))

        with mock.patch.object(vae.CausalConv3d, "__init__", flat):
            self.decoder = vae2_2.Decoder3d(144, 64, [1, 2, 4, 8, 8], 2, [], [False] * 4)

    def decode(self, latent):
        return self.decoder(latent, first_chunk=True)


def vaes():
    """Yields a Go name, a title, the model, its latent channels, its compression and a usual size.

    The compression is in space and time.
    """
    kl = {"decoder.conv_in.weight": (512, 16, 3, 3), "encoder.down.2.downsample.conv.weight": (1,)}
    yield "fluxVAE", "FLUX.1 VAE", detected(kl), 16, 8, 0, (1024, 1024)
    yield "flux2VAE", "FLUX.2 VAE", detected({**kl, "decoder.conv_in.weight": (512, 32, 3, 3)}), 32, 8, 0, (1024, 1024)
    yield "qwenImage21VAE", "Qwen-Image 2.1 VAE", QwenImage21(), 64, 16, 1, (1024, 1024)
    wan = {
        "decoder.middle.0.residual.0.gamma": (1,),
        "decoder.head.0.gamma": (96,),
        "encoder.conv1.weight": (1, 3),
        "decoder.head.2.weight": (3,),
    }
    yield "wan21VAE", "WAN 2.1 VAE", detected(wan), 16, 8, 4, (832, 480)
    yield (
        "wan22VAE",
        "WAN 2.2 VAE",
        detected({**wan, "decoder.upsamples.0.upsamples.0.residual.2.weight": (1,)}),
        48,
        16,
        4,
        (1280, 704),
    )
    hunyuan = {"decoder.conv_in.conv.weight": (512, 16), "post_quant_conv.weight": (16, 16)}
    yield "hunyuanVAE", "HunyuanVideo VAE", detected(hunyuan), 16, 8, 4, (1280, 720)
    ltx = {"decoder.up_blocks.0.res_blocks.0.conv1.conv.weight": (1024,), "encoder.down_blocks.1.conv.conv.bias": (1,)}
    yield "ltxVAE", "LTX-Video VAE", detected(ltx), 128, 32, 8, (768, 512)
    yield "mochiVAE", "Mochi VAE", detected({"decoder.blocks.2.blocks.3.stack.5.weight": (1,)}), 12, 8, 6, (848, 480)


def decode(model, channels, space, latent_frames, size):
    """Returns the FLOPs and the peak bytes of a decoding, per pixel of one frame."""
    shape = (1, channels, *([latent_frames] if latent_frames else []), size[1] // space, size[0] // space)
    with torch.inference_mode(), Trace() as trace:
        model.decode(torch.empty(shape, dtype=BF16))
    return trace.flops / math.prod(size), trace.peak / math.prod(size)


def print_vae(name, title, model, channels, space, time, size):
    model = model.to("meta", BF16)
    flops, peak = decode(model, channels, space, min(time, 1), size)
    fields = f"parameters: {count(model.decoder)}, latent: {channels / space**2}, flops: {flops:.0f}, peak: {peak:.0f}"
    if time > 1:
        (_, short), (video, long) = (decode(model, channels, space, n, size) for n in (5, 9))
        growth = max(0, long - short) / (4 * time)
        fields += f", framesPerLatent: {time}, frameFLOPs: {(video - flops) / (8 * time):.0f}"
        fields += f", videoPeak: {long - 8 * time * growth:.0f}, framePeak: {growth:.1f}"
    source = f"{type(model.decoder).__module__}, traced at {size[0]}x{size[1]}"
    print(f'\n// {name} is from {source}.\nfunc {name}() decoder {{\nreturn decoder{{title: "{title}", {fields}}}\n}}')


def main():
    print("// Copyright The distorch authors.\n// SPDX-License-Identifier: Apache-2.0\n")
    print(
        f"// Code generated by comfyui/tests/part_sizes.py from ComfyUI {comfyui_version.__version__}. "
        "DO NOT EDIT.\n\npackage workflow"
    )
    for name, title, source, model, layers, width, hidden in encoders():
        fields = (
            f"layers: {len(layers)}, layerParameters: {count(layers) // len(layers)}, "
            f"otherParameters: {count(model) - count(layers)}"
        )
        print(
            f'\n// {name} is from {source}.\nfunc {name}() encoder {{\n'
            f'return encoder{{title: "{title}", {fields}, width: {width}, hidden: {hidden}}}\n}}'
        )
    # LTX-Video's VAE chooses its chunks by the GPU's memory.
    gpu = {"get_total_memory": lambda dev: 24 << 30, "intermediate_device": lambda: torch.device("meta")}
    with torch.device("meta"), mock.patch.multiple("comfy.model_management", **gpu):
        for row in vaes():
            print_vae(*row)


if __name__ == "__main__":
    main()
