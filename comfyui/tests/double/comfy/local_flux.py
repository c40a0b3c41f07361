# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: a FLUX model that computes in ComfyUI's own process, in float32."""

import math

import torch
from torch.nn import functional

from . import lora, model_base, model_detection, model_patcher

AXES = (16, 56, 56)  # the channels of a head that rotate with a token's index, row and column


def _embed(value):
    angles = 1000 * value[:, None] * torch.exp(-math.log(10000) * torch.arange(128) / 128)
    return torch.cat([angles.cos(), angles.sin()], -1)


def _modulate(x, shift, scale):
    return functional.layer_norm(x, x.shape[-1:], eps=1e-6) * (1 + scale) + shift


def _make_rotations(text_tokens, rows, columns):
    image = torch.cartesian_prod(torch.arange(1), torch.arange(rows), torch.arange(columns))
    positions = torch.cat([torch.zeros(text_tokens, 3), image])
    angles = torch.cat([positions[:, [i]] * 10000 ** (-torch.arange(0, n, 2) / n) for i, n in enumerate(AXES)], -1)
    return torch.polar(torch.ones_like(angles), angles)


def _attend(query, key, value, rotations):
    def rotate(x):
        return torch.view_as_real(torch.view_as_complex(x.unflatten(-1, (-1, 2)).contiguous()) * rotations).flatten(-2)

    return functional.scaled_dot_product_attention(rotate(query), rotate(key), value).transpose(1, 2).flatten(2)


class Block(torch.nn.Module):
    """Its weights and its code are the Transformer's."""

    def forward(self, run, *args):
        return run(*args)


class Transformer(torch.nn.Module):
    dtype = torch.float32
    gain = 1.0  # a setting that a pack may change

    def __init__(self, weights):
        super().__init__()
        self.weights = weights  # by their names in the file
        self.double_blocks = torch.nn.ModuleList(Block() for _ in self._list_blocks("double_blocks"))
        self.single_blocks = torch.nn.ModuleList(Block() for _ in self._list_blocks("single_blocks"))

    def forward(self, x, timestep, context, y, guidance, **unused):
        vector = self._project("time_in", _embed(timestep)) + self._project("guidance_in", _embed(guidance))
        vector = functional.silu(vector + self._project("vector_in", y))[:, None]
        patches = functional.pixel_unshuffle(x, 2)
        rotations = _make_rotations(context.shape[1], *patches.shape[2:])
        streams = {"txt": self._linear("txt_in", context), "img": self._linear("img_in", patches.flatten(2).mT)}
        for name, block in zip(self._list_blocks("double_blocks"), self.double_blocks):
            streams = block(self._run_double_block, name, streams, vector, rotations)
        tokens = torch.cat(list(streams.values()), 1)
        for name, block in zip(self._list_blocks("single_blocks"), self.single_blocks):
            tokens = block(self._run_single_block, name, tokens, vector, rotations)
        shift, scale = self._linear("final_layer.adaLN_modulation.1", vector).chunk(2, -1)
        image = self._linear("final_layer.linear", _modulate(tokens[:, context.shape[1] :], shift, scale))
        return self.gain * functional.pixel_shuffle(image.mT.reshape(patches.shape), 2)

    def _list_blocks(self, kind):
        return sorted({".".join(name.split(".")[:2]) for name in self.weights if name.startswith(kind)})

    def _linear(self, name, x):
        return functional.linear(x, self.weights[f"{name}.weight"], self.weights[f"{name}.bias"])

    def _project(self, name, x):
        return self._linear(f"{name}.out_layer", functional.silu(self._linear(f"{name}.in_layer", x)))

    def _split_heads(self, name, joined):
        query, key, value = joined.unflatten(-1, (3, -1, sum(AXES))).permute(2, 0, 3, 1, 4)
        query = functional.rms_norm(query, query.shape[-1:], self.weights[f"{name}.norm.query_norm.scale"], 1e-6)
        key = functional.rms_norm(key, key.shape[-1:], self.weights[f"{name}.norm.key_norm.scale"], 1e-6)
        return torch.stack([query, key, value])

    def _run_double_block(self, block, streams, vector, rotations):
        factors = {kind: self._linear(f"{block}.{kind}_mod.lin", vector).chunk(6, -1) for kind in streams}
        heads = []
        for kind, x in streams.items():
            name = f"{block}.{kind}_attn"
            heads.append(self._split_heads(name, self._linear(f"{name}.qkv", _modulate(x, *factors[kind][:2]))))
        attended = _attend(*torch.cat(heads, 3), rotations).split([x.shape[1] for x in streams.values()], 1)
        results = {}
        for (kind, x), update in zip(streams.items(), attended):
            _, _, attention_gate, shift, scale, gate = factors[kind]
            x = x + attention_gate * self._linear(f"{block}.{kind}_attn.proj", update)
            hidden = self._linear(f"{block}.{kind}_mlp.0", _modulate(x, shift, scale))
            hidden = functional.gelu(hidden, approximate="tanh")
            results[kind] = x + gate * self._linear(f"{block}.{kind}_mlp.2", hidden)
        return results

    def _run_single_block(self, block, x, vector, rotations):
        shift, scale, gate = self._linear(f"{block}.modulation.lin", vector).chunk(3, -1)
        projected = self._linear(f"{block}.linear1", _modulate(x, shift, scale))
        joined, hidden = projected.tensor_split([3 * x.shape[-1]], -1)
        parts = [_attend(*self._split_heads(block, joined), rotations), functional.gelu(hidden, approximate="tanh")]
        return x + gate * self._linear(f"{block}.linear2", torch.cat(parts, -1))


class Model(model_base.Flux):
    def __init__(self, weights):
        config = model_detection.model_config_from_unet(weights, "")
        config.set_inference_dtype(torch.float32, None)
        super().__init__(config, {}, torch.device("meta"))
        self.device = torch.device("cpu")
        self.stored = {name: weight.float() for name, weight in weights.items()}
        self.diffusion_model = Transformer(self.stored)

    def state_dict(self):
        return {f"diffusion_model.{name}": weight for name, weight in self.stored.items()}


class Patcher(model_patcher.ModelPatcher):
    def load(self, device_to=None, full_load=False):
        weights = dict(self.model.stored)
        for key, patches in self.patches.items():
            name = key.removeprefix("diffusion_model.")
            weights[name] = lora.calculate_weight(patches, weights[name].clone(), key)
        self.model.diffusion_model.weights = weights

    def is_dynamic(self):
        return False


def load(weights):
    """Returns the MODEL for the tensors of a file."""
    return Patcher(Model(weights), torch.device("cpu"), torch.device("cpu"))
