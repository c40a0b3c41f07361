# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Text encoders in llama.cpp's GGUF layout. ComfyUI loads a safetensors file with the same values."""

import io
import re
import struct
import unittest
from unittest import mock

import comfy.sd
import encoder_cases
import safetensors.torch
import sentencepiece
import small
import torch

F32, Q8_0, BLOCK, ALIGNMENT = 0, 8, 32, 32
# ComfyUI's names to llama.cpp's, applied in order.
RENAMES = {
    r"^shared|^model.embed_tokens": "token_embd",
    r"^encoder.final_layer_norm": "enc.output_norm",
    r"^encoder.block": "enc.blk",
    r"layer.0.SelfAttention.relative_attention_bias": "attn_rel_b",
    r"layer.0.SelfAttention.": "attn_",
    r"layer.0.layer_norm|input_layernorm": "attn_norm",
    r"layer.1.layer_norm|post_attention_layernorm": "ffn_norm",
    r"layer.1.DenseReluDense.wi_0": "ffn_gate",
    r"layer.1.DenseReluDense.wi_1": "ffn_up",
    r"layer.1.DenseReluDense.wo": "ffn_down",
    r"^model.norm": "output_norm",
    r"^model.layers": "blk",
    r"self_attn.o_proj": "attn_output",
    r"self_attn.(.)_proj": r"attn_\1",
    r"mlp.(\w+)_proj": r"ffn_\1",
    r"^visual.blocks": "v.blk",
    r"^visual.merger.mlp": "mm",
    r"^visual.merger.ln_q": "v.post_ln",
    r"attn.proj": "attn_out",
    r"norm(\d)": r"ln\1",
}


def pack(value) -> tuple[int, bytes]:
    """Returns the type and the bytes of a value of GGUF's metadata."""
    if isinstance(value, str):
        return 8, struct.pack("<Q", len(value.encode())) + value.encode()
    if isinstance(value, list):
        return 9, struct.pack("<IQ", pack(value[0])[0], len(value)) + b"".join(pack(v)[1] for v in value)
    kind, form = {bool: (7, "?"), int: (5, "<i"), float: (6, "<f")}[type(value)]
    return kind, struct.pack(form, value)


def write_gguf(path, tensors: dict, metadata: dict):
    """Writes matrices as Q8_0 with a scale of 1/256, and rounds them in place to the stored values."""
    head, data = b"GGUF" + struct.pack("<IQQ", 3, len(tensors), len(metadata)), bytearray()
    for key, value in metadata.items():
        kind, raw = pack(value)
        head += pack(key)[1] + struct.pack("<I", kind) + raw
    for name, t in tensors.items():
        kind, stored = F32, t
        if t.dim() == 2 and t.shape[1] % BLOCK == 0:
            t.copy_((t * 256).round().clamp(-127, 127) / 256)
            blocks = (t * 256).to(torch.int8).view(-1, BLOCK)
            kind, stored = Q8_0, torch.cat([torch.full((len(blocks), 1), 1 / 256).half().view(torch.int8), blocks], 1)
        head += pack(name)[1] + struct.pack(f"<I{t.dim()}QIQ", t.dim(), *reversed(t.shape), kind, len(data))
        data += bytes(stored.numpy().tobytes())
        data += bytes(-len(data) % ALIGNMENT)
    path.with_suffix(".part").write_bytes(head + bytes(-len(head) % ALIGNMENT) + data)
    path.with_suffix(".part").replace(path)


def convert(tensors: dict) -> dict:
    """Returns views of an encoder's weights in llama.cpp's layout."""
    out = {}
    for name, t in tensors.items():
        for pattern, replacement in RENAMES.items():
            name = re.sub(pattern, replacement, name)
        if "attn.qkv" in name:
            out.update({name.replace("attn.qkv", f"attn_{x}"): part for x, part in zip("qkv", t.chunk(3), strict=True)})
        elif "patch_embed" in name:
            out["v.patch_embd.weight"], out["v.patch_embd.weight.1"] = t.unbind(2)
        elif t.is_floating_point():
            out[name] = t
    return out


class GGUFEncoder(encoder_cases.TextEncoder):
    stages = 1

    def write(self, folder):
        self.limits = encoder_cases.LIMITS
        super().write(folder)
        path = folder / "text_encoders" / self.files[0]
        tensors = safetensors.torch.load(path.read_bytes())
        self.write_files(path.with_name("encoder-Q8_0.gguf"), tensors)
        safetensors.torch.save_file(tensors, path)

    def load(self, side):
        if not side.is_remote:
            return super().load(side)
        with mock.patch.object(comfy.sd, "detect_te_model", return_value=comfy.sd.TEModel[self.kinds[0]]):
            clip = side.node(None, "DistorchLoadCLIP", type=self.type, clip_name1="encoder-Q8_0.gguf")[0]
        matrix = next(
            p for name, p in clip.cond_stage_model.named_parameters() if name.endswith(("wo.weight", "o_proj.weight"))
        )
        assert matrix.dtype == torch.float16, f"quantised matrices are declared as {matrix.dtype}"
        return clip


class UMT5(GGUFEncoder):
    def write_files(self, path, tensors):
        model = io.BytesIO()
        sentencepiece.SentencePieceTrainer.train(
            sentence_iterator=iter(encoder_cases.TEXTS * 9), model_writer=model, minloglevel=2, hard_vocab_limit=False,
            byte_fallback=True, normalization_rule_name="identity", remove_extra_whitespaces=False,
            pad_id=0, eos_id=1, bos_id=2, unk_id=3,
        )  # fmt: skip
        tensors["spiece_model"] = torch.tensor(list(model.getvalue()), dtype=torch.uint8)
        p = sentencepiece.SentencePieceProcessor(model_proto=model.getvalue())
        ids = range(len(p))
        tokeniser = {  # llama.cpp pads the vocabulary with unused tokens
            "model": "t5",
            "tokens": [*map(p.IdToPiece, ids), "[PAD]"],
            "scores": [*map(p.GetScore, ids), -1000.0],
            "token_type": [
                *(2 if p.IsUnknown(i) else 3 if p.IsControl(i) else 6 if p.IsByte(i) else 1 for i in ids),
                5,
            ],
            "add_space_prefix": True,
            "remove_extra_whitespaces": False,
        }
        metadata = {f"tokenizer.ggml.{key}": value for key, value in tokeniser.items()}
        write_gguf(path, convert(tensors), {"general.architecture": "t5encoder", **metadata})

    def run(self, clip, during):
        during()
        return encoder_cases.encode(clip, "two  green squares, \u732b [PAD]")


class QwenVL(GGUFEncoder):
    has_tower = True

    def write_files(self, path, tensors):
        text = convert(tensors)
        tower = {name: text.pop(name) for name in list(text) if name.startswith(("v.", "mm."))}
        write_gguf(path, text, {"general.architecture": "qwen2vl"})
        if self.has_tower:
            write_gguf(path.with_name("encoder-mmproj-F16.gguf"), tower, {"general.architecture": "clip"})

    def run(self, clip, during):
        during()
        return encoder_cases.encode(clip, encoder_cases.TEXTS[1], images=[small.image(1, 64, 96)])


class QwenVLWithoutTower(QwenVL):
    has_tower = False

    def load(self, side):
        clip = super().load(side)
        if side.is_remote:
            with unittest.TestCase().assertRaisesRegex(RuntimeError, "as text_encoders/encoder-mmproj.gguf"):
                super().run(clip, lambda: None)
        return clip

    def run(self, clip, during):
        during()
        return encoder_cases.encode(clip, encoder_cases.TEXTS[1])


def classes():
    return []


def cases():
    return [
        UMT5("wan", "T5_XXL", variant="gguf"),
        QwenVL("qwen_image", "QWEN25_7B", variant="gguf"),
        QwenVLWithoutTower("qwen_image", "QWEN25_7B", variant="gguf without mmproj"),
    ]
