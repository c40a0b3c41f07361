# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Text encoders and image encoders: every member of comfy.sd.TEModel and of comfy.clip_vision.IMAGE_ENCODERS.

The models are narrow, but have all their layers. ComfyUI detects text encoders by their widths, so each file names its
kind in a tensor instead.
"""

import base64
import contextlib
import functools
import io
import json
import pathlib
import shutil
from unittest import mock

import comfy.clip_vision
import comfy.sd
import comfy.sd1_clip
import harness
import huggingface_hub
import nodes
import safetensors.torch
import sentencepiece
import small
import tokenizers
import torch
import transformers

TEXTS = ("a (red:1.2) circle on blue", "two green squares beside a small yellow star")
KIND = "kind_of_encoder"
PACKAGES = ("comfy.text_encoders", "comfy.clip_model", "comfy.image_encoders")
WIDTH, MLP_WIDTH = 64, 512  # so that weights, not activations, decide how many agents a model needs
FEW_LAYERS, WIDE_MLP = ("CLIP_L", "CLIP_H", "T5_BASE", "T5_GEMMA"), 2048
LARGE_INPUTS, WIDEST_MLP = (("wan", "T5_XXL"), ("stable_diffusion", "T5_XL")), 8192  # a position table for each layer
IMAGE_LIMITS = {"image_size": 64, "num_patches": 16}
LIMITS = {
    **IMAGE_LIMITS,
    **dict.fromkeys(("vocab_size", "hidden_size", "d_model", "projection_dim"), WIDTH),
    **dict.fromkeys(("intermediate_size", "d_ff"), MLP_WIDTH),
    **dict.fromkeys(("num_attention_heads", "num_heads", "linear_num_key_heads", "linear_num_value_heads"), 2),
    **dict.fromkeys(("num_key_value_heads", "num_global_key_value_heads", "hidden_size_per_layer_input"), 1),
    **dict.fromkeys(("d_kv", "linear_key_head_dim", "linear_value_head_dim"), 16),
}
# The type, and the kinds of the files in the order of the encoder's submodules.
SEVERAL_FILES = [
    ("sdxl", "CLIP_L", "CLIP_G"),
    ("flux", "CLIP_L", "T5_XXL"),
    ("hunyuan_video", "CLIP_L", "LLAMA3_8"),
    ("hunyuan_image", "QWEN25_7B", "BYT5_SMALL_GLYPH"),
    ("kandinsky5", "QWEN25_7B", "CLIP_L"),
    ("newbie", "GEMMA_3_4B", "JINA_CLIP_2"),
    ("hidream", "CLIP_L", "CLIP_G", "T5_XXL", "LLAMA3_8"),
]
INSPECTED = ("model.embed_tokens.weight", "thinker.norm.weight")  # ComfyUI reads their sizes or dtypes
NO_PLAIN_CASE = ("BYT5_SMALL_GLYPH", "JINA_CLIP_2", "QWEN3VL_32B", "GEMMA_3_4B_VISION", "GPT_OSS_20B", "MING_IMAGE")


@functools.cache
def build_tokenisers() -> dict[str, torch.Tensor]:
    """Returns a small tokeniser in each format that files embed."""
    spiece = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(TEXTS), model_writer=spiece, model_type="char", minloglevel=2
    )
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: i for i, w in enumerate("? a on two".split())}, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tekken = {
        "config": {"default_num_special_tokens": 20, "default_vocab_size": 276, "pattern": r"\s?\S+"},
        "vocab": [{"rank": i, "token_bytes": base64.b64encode(bytes([i])).decode()} for i in range(256)],
        "special_tokens": [{"rank": i, "token_str": s} for i, s in enumerate(("<unk>", "<s>", "</s>"))],
    }
    found = {"spiece_model": spiece.getvalue(), "tokenizer_json": words.to_str().encode()}
    found["tekken_model"] = json.dumps(tekken).encode()
    return {name: to_bytes(data) for name, data in found.items()}


def to_bytes(data: bytes) -> torch.Tensor:
    return torch.tensor(list(data), dtype=torch.uint8)


def describe(kind: str) -> dict[str, torch.Tensor]:
    return {KIND: torch.tensor(comfy.sd.TEModel[kind].value), **build_tokenisers()}


def detecting_by_name():
    return mock.patch.object(comfy.sd, "detect_te_model", lambda sd: comfy.sd.TEModel(sd[KIND].item()))


def folding_tokens():
    """Maps the ids of ComfyUI's tokenisers into the small vocabulary."""
    embed = torch.nn.functional.embedding
    return mock.patch.object(torch.nn.functional, "embedding", lambda ids, w, *a, **k: embed(ids % len(w), w, *a, **k))


def replacing_large_tokenisers():
    """Uses Qwen 2.5's tokeniser instead of the two largest, whose files some checkouts lack."""
    init = comfy.sd1_clip.SDTokenizer.__init__

    def replace(tokeniser, tokenizer_path=None, *args, **kwargs):
        if isinstance(tokenizer_path, str) and tokenizer_path.endswith(("llama_tokenizer", "qwen35_tokenizer")):
            tokenizer_path = str(pathlib.Path(tokenizer_path).with_name("qwen25_tokenizer"))
            kwargs.update(tokenizer_class=transformers.Qwen2Tokenizer, has_start_token=False)
        init(tokeniser, tokenizer_path, *args, **kwargs)

    return mock.patch.object(comfy.sd1_clip.SDTokenizer, "__init__", replace)


def find_target(clip_type: str, kinds: tuple[str, ...]):
    """Returns the classes that ComfyUI chooses for these files."""
    clip_type = getattr(comfy.sd.CLIPType, clip_type.upper(), comfy.sd.CLIPType.STABLE_DIFFUSION)
    with detecting_by_name(), mock.patch.object(comfy.sd, "CLIP", lambda target, **_: target):
        files = [{**describe(kind), **{name: torch.zeros(WIDTH, 1) for name in INSPECTED}} for kind in kinds]
        return comfy.sd.load_text_encoder_state_dicts(files, clip_type=clip_type)


def encode(clip, text: str, **inputs):
    return clip.encode_from_tokens_scheduled(clip.tokenize(text, **inputs))


class TextEncoder(small.Part):
    packages, limits = PACKAGES, LIMITS

    def __init__(self, clip_type: str, *kinds: str, variant: str = ""):
        self.type, self.kinds = clip_type, kinds
        self.name = f"text_encoder/{kinds[-1]}:{variant or clip_type}" + (f",{len(kinds)} files" if kinds[1:] else "")
        if set(kinds) <= set(FEW_LAYERS):
            self.limits = {**LIMITS, "intermediate_size": WIDE_MLP, "d_ff": WIDE_MLP}
        if (clip_type, *kinds) in LARGE_INPUTS:
            self.limits = {**LIMITS, "d_ff": WIDEST_MLP}
        self.files = [f"{kind}.safetensors" for kind in kinds]

    @contextlib.contextmanager
    def shrink(self):
        with super().shrink(), detecting_by_name(), folding_tokens(), replacing_large_tokenisers():
            yield

    def write(self, folder):
        target = find_target(self.type, self.kinds)
        with self.shrink():
            model = target.clip(**target.params, dtype=torch.float32, device="cpu", model_options={})
        for layer in model.modules():
            if hasattr(layer, "_orig_shape"):  # a layer of mixed precision, which gets its weight from the file
                layer.weight = torch.nn.Parameter(torch.empty(layer._orig_shape))
        encoders = [m.transformer for m in model.modules() if hasattr(m, "load_sd") and hasattr(m, "transformer")]
        for file, kind, encoder in zip(self.files, self.kinds, encoders, strict=True):
            harness.save(folder / "text_encoders" / file, {**encoder.state_dict(), **describe(kind)})

    def load(self, side):
        if side.is_remote:
            names = {f"clip_name{i + 1}": file for i, file in enumerate(self.files)}
            return side.node(None, "DistorchLoadCLIP", type=self.type, **names)[0]
        paths = [nodes.folder_paths.get_full_path_or_raise("text_encoders", file) for file in self.files]
        return comfy.sd.load_clip(paths, clip_type=getattr(comfy.sd.CLIPType, self.type.upper(), None))

    def run(self, clip, during):
        first = encode(clip, TEXTS[0])
        during()
        return first, encode(clip.clone(), TEXTS[1])


class SD3(TextEncoder):
    """CLIP's output is padded to T5's published width."""

    packages = ("comfy.clip_model",)

    @contextlib.contextmanager
    def shrink(self):
        with (
            super().shrink(),
            small.limiting(("comfy.text_encoders.t5",), d_ff=8, d_kv=4, num_heads=2, vocab_size=WIDTH),
        ):
            yield


class ScaledFP8(TextEncoder):
    """Its weights equal ComfyUI's only if they are not rounded to 16 bits on their way to float32."""

    stages = 1

    def write(self, folder):
        super().write(folder)
        path = folder / "text_encoders" / self.files[0]
        tensors = {
            k: t.bfloat16() if t.is_floating_point() else t
            for k, t in safetensors.torch.load(path.read_bytes()).items()
        }
        for name in [name for name in tensors if name.endswith("_proj.weight")]:
            scale = tensors[f"{name}_scale"] = tensors[name].float().abs().max() / 416
            tensors[name] = (tensors[name].float() / scale).to(torch.float8_e4m3fn)
            tensors[name.replace(".weight", ".comfy_quant")] = torch.tensor(
                list(b'{"format": "float8_e4m3fn"}'), dtype=torch.uint8
            )
        safetensors.torch.save_file(tensors, f"{path}.part")
        pathlib.Path(f"{path}.part").replace(path)


class WithImage(TextEncoder):
    def run(self, clip, during):
        during()
        return encode(clip, TEXTS[1], images=[small.image(1, 64, 96)])


class WithLoRA(TextEncoder):
    """A clone with a LoRA, one with a bypassed LoRA and one with fewer layers leave the original unchanged."""

    def run(self, clip, during):
        layer = "lora_te_text_model_encoder_layers_3_mlp_fc1"
        lora = {f"{layer}.lora_up.weight": harness.noise(WIDE_MLP, 4)}
        lora[f"{layer}.lora_down.weight"] = harness.noise(4, WIDTH)
        clones = [
            comfy.sd.load_lora_for_models(None, clip, lora, 0, 0.7)[1],
            comfy.sd.load_bypass_lora_for_models(None, clip, lora, 0, 0.4)[1],
            small.run_node("CLIPSetLastLayer", clip=clip, stop_at_clip_layer=-2),
        ]
        before = encode(clip, TEXTS[0])
        during()
        changed = [encode(clone, TEXTS[0]) for clone in clones]
        assert not any(torch.equal(c[0][0], before[0][0]) for c in changed), "a clone has no effect"
        return before, changed, encode(clip, TEXTS[0])


class Generation(TextEncoder):
    refusal = r"reads computed values.*\.py"

    def run(self, clip, during):
        return torch.tensor(clip.generate(clip.tokenize(TEXTS[1]), do_sample=True, max_length=8, seed=1))


class Experts(TextEncoder):
    """A mixture of experts reads its routing in every layer, so it cannot be recorded."""

    refusal = Generation.refusal

    def __init__(self, clip_type: str, kind: str):
        super().__init__(clip_type, kind)
        self.limits = {**LIMITS, "intermediate_size": WIDTH, "moe_intermediate_size": 8, "num_experts": 16}
        self.limits.update(num_local_experts=4, output_hidden_size=WIDTH)

    def run(self, clip, during):
        """The small tokeniser has neither GPT-OSS's long template nor Ming-Image's token for its queries."""
        rows = [[(i, 1.0) for i in range(100)] + [({"type": "query"}, 1.0)] * (self.kinds == ("MING_IMAGE",))]
        return clip.encode_from_tokens_scheduled(dict.fromkeys(clip.tokenize(TEXTS[1]), rows))


class Unlisted(TextEncoder):
    """An encoder that ComfyUI detects by its tensors before it looks at the kind. TEModel has no name for it."""

    def __init__(self, clip_type: str, name: str):
        super().__init__(clip_type, "CLIP_L")
        self.name, self.limits = f"text_encoder/{name}", LIMITS

    def build(self) -> dict[str, torch.Tensor]:
        raise NotImplementedError

    def write(self, folder):
        with self.shrink():
            harness.save(folder / "text_encoders" / self.files[0], {**self.build(), **describe(self.kinds[0])})


class SenseNova(Unlisted):
    SIZES = dict(HIDDEN_SIZE=WIDTH, INTERMEDIATE_SIZE=8192, NUM_LAYERS=9, NUM_HEADS=2, NUM_KV_HEADS=1)

    @contextlib.contextmanager
    def shrink(self):
        with (
            small.rewriting("comfy.ldm.sensenova.model", {**self.SIZES, "VOCAB_SIZE": WIDTH, 151643: 0}),
            super().shrink(),
        ):
            yield

    def build(self):
        return comfy.text_encoders.sensenova.SenseNovaTextEncoder(dtype=torch.float32).state_dict()


class YuE2(Unlisted):
    """It is given the song's codes. Without them, it would generate them, which is refused."""

    def build(self):
        weights = comfy.text_encoders.yue2.YuE2TEModel(dtype=torch.float32).state_dict()
        return {**weights, "yue2_tokenizer_json": build_tokenisers()["tokenizer_json"]}

    def run(self, clip, during):
        during()
        return encode(clip, TEXTS[1], cot="off", audio_codes=[1, 2, 3])


class MiniMaxMusic3(Unlisted):
    """It always generates the song's codes."""

    refusal = Generation.refusal
    SIZES = dict(hidden_size=WIDTH, num_hidden_layers=2, decoder_num_heads=2, decoder_intermediate_size=WIDTH)

    @contextlib.contextmanager
    def shrink(self):
        config = comfy.text_encoders.minimax_music.MODEL_CONFIG
        with mock.patch.dict(config, self.SIZES), super().shrink():
            yield

    def build(self):
        weights = comfy.text_encoders.minimax_music.MiniMaxMusic3TEModel().state_dict()
        del weights["model.embed_tokens.weight"], weights["model.lm_head.weight"]  # Files have the pruned forms.
        return weights

    def write(self, folder):
        special = comfy.ldm.minimax_music.prompt.SPECIAL_TOKEN_IDS
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, **special}, "?"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        with mock.patch.dict(build_tokenisers(), tokenizer_json=to_bytes(words.to_str().encode())):
            super().write(folder)

    def run(self, clip, during):
        return encode(clip, TEXTS[1], max_audio_frames=3)


class ImageEncoder(small.Part):
    packages, limits = PACKAGES, LIMITS
    CONFIGS = {
        "clip_vision_model": "clip_vision_config_h.json",
        "siglip_vision_model": "clip_vision_siglip_384.json",
        "siglip2_vision_model": "clip_vision_siglip2_base_naflex.json",
        "dinov2": "image_encoders/dino2_large.json",
        "dinov3": "image_encoders/dino3_large.json",
    }

    def __init__(self, kind: str):
        self.name = f"clip_vision/{kind}"
        path = pathlib.Path(comfy.clip_vision.__file__).parent / self.CONFIGS[kind]
        self.config = {**json.loads(path.read_text(encoding="utf-8")), **IMAGE_LIMITS}

    @contextlib.contextmanager
    def shrink(self):
        """ComfyUI tells SigLIP from CLIP by its width, so the config is given."""
        init = comfy.clip_vision.ClipVisionModel.__init__
        with (
            super().shrink(),
            mock.patch.object(comfy.clip_vision.ClipVisionModel, "__init__", lambda m, _: init(m, self.config)),
        ):
            yield

    def write(self, folder):
        with self.shrink():
            weights = comfy.clip_vision.ClipVisionModel(None).get_sd()
        if "siglip" in self.name:  # any key that ComfyUI detects without looking at widths
            weights["vision_model.encoder.layers.30.layer_norm1.weight"] = torch.ones(32)
        harness.save(folder / "clip_vision" / "a.safetensors", weights)

    def load(self, side):
        return side.node("CLIPVisionLoader", "DistorchLoadCLIPVision", clip_name="a.safetensors")[0]

    def run(self, vision, during):
        first = vars(vision.encode_image(small.image(1, 60, 80)))
        during()
        return first, vars(vision.encode_image(small.image(1, 80, 60, seed=1)))


class DINOv3(ImageEncoder):
    """ComfyUI's nodes call this model directly. On a CPU, it ignores --use-pytorch-cross-attention."""

    def run(self, vision, during):
        during()
        attention = comfy.ldm.modules.attention.attention_pytorch
        with mock.patch.object(comfy.image_encoders.dino3, "optimized_attention_for_device", return_value=attention):
            return vision.model(pixel_values=harness.noise(1, 3, 64, 48))


def download(repository: str, path):
    """Copies a pretrained model from the Hugging Face cache, and returns its config."""
    path.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(huggingface_hub.hf_hub_download(repository, "model.safetensors"), path)
    with open(huggingface_hub.hf_hub_download(repository, "config.json"), encoding="utf-8") as f:
        return json.load(f)


class FlanT5(TextEncoder):
    """The published file, which ComfyUI detects as a T5. It gets its own config instead of T5-base's."""

    stages, packages = 2, ()

    @contextlib.contextmanager
    def shrink(self):
        init = comfy.text_encoders.t5.T5.__init__
        config = {**self.config, "dense_act_fn": "gelu_pytorch_tanh", "is_gated_act": True}
        kind = mock.patch.object(comfy.sd, "detect_te_model", return_value=comfy.sd.TEModel.T5_BASE)
        with (
            small.Part.shrink(self),
            kind,
            mock.patch.object(comfy.text_encoders.t5.T5, "__init__", lambda m, _, *a: init(m, config, *a)),
        ):
            yield

    def write(self, folder):
        self.config = download("google/flan-t5-small", folder / "text_encoders" / self.files[0])


class DINOv2(ImageEncoder):
    """The published file. ComfyUI's loader knows only larger sizes, so it is shown a key of one of them."""

    stages, packages = 2, ()

    def __init__(self):
        self.name = "clip_vision/dinov2:dinov2-small"

    @contextlib.contextmanager
    def shrink(self):
        load = comfy.clip_vision.load_clipvision_from_sd
        key = {"encoder.layer.23.layer_scale2.lambda1": torch.ones(1)}
        with (
            super().shrink(),
            mock.patch.object(comfy.clip_vision, "load_clipvision_from_sd", lambda sd: load({**sd, **key})),
        ):
            yield

    def write(self, folder):
        self.config = download("facebook/dinov2-small", folder / "clip_vision" / "a.safetensors")


def classes():
    encoders = [f"text_encoder/{kind.name}" for kind in comfy.sd.TEModel]
    return encoders + [f"clip_vision/{kind}" for kind in comfy.clip_vision.IMAGE_ENCODERS]


def single_file_cases():
    """Returns a case for each different encoder that the types of ComfyUI's CLIPLoader select."""
    found = {}
    for kind in (k.name for k in comfy.sd.TEModel if k.name not in NO_PLAIN_CASE):
        for clip_type in nodes.CLIPLoader.INPUT_TYPES()["required"]["type"][0]:
            target = find_target(clip_type, (kind,))
            found.setdefault((kind, target.clip.__module__, target.clip.__qualname__), TextEncoder(clip_type, kind))
    return list(found.values())


def cases():
    return [
        *single_file_cases(),
        *(TextEncoder(*case) for case in SEVERAL_FILES),
        SD3("sd3", "CLIP_L", "CLIP_G", "T5_XXL"),
        WithImage("qwen_image", "QWEN25_7B", variant="image"),
        WithImage("stable_diffusion", "QWEN3VL_8B", variant="image"),
        WithLoRA("stable_diffusion", "CLIP_L", variant="lora"),
        ScaledFP8("stable_diffusion", "QWEN3_4B", variant="fp8"),
        Generation("stable_diffusion", "QWEN3_4B", variant="generation"),
        Generation("stable_diffusion", "GEMMA_3_4B_VISION", variant="generation"),  # ComfyUI cannot encode with it
        Experts("lens", "GPT_OSS_20B"),
        Experts("stable_diffusion", "MING_IMAGE"),
        SenseNova("stable_diffusion", "SenseNova"),
        YuE2("yue2", "YuE2"),
        MiniMaxMusic3("minimax", "MiniMaxMusic3"),
        FlanT5("stable_audio", "T5_BASE", variant="flan-t5-small"),
        *((DINOv3 if kind == "dinov3" else ImageEncoder)(kind) for kind in ImageEncoder.CONFIGS),
        DINOv2(),
    ]
