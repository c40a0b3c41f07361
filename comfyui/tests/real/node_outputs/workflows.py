# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds prompts for a narrow SDXL."""

import dataclasses
import random

from graph import Graph

RANDOM = -1  # See packs/habits.py.
BY_PROCESS = -2
SIDE = 64
TAG_INPUT = "tag_device"  # With another name, the agent could not replace a loader that has it.


class Workflow(Graph):
    """A prompt whose nodes get the defaults of their classes."""

    def __init__(self, read_defaults, tag, seed):
        """Nodes without links get tag as an undeclared input, so a new tag loads all models again."""
        super().__init__()
        self._read_defaults = read_defaults
        self.tag = tag
        self.seed = seed

    def add(self, class_type, **inputs):
        has_link = any(isinstance(value, list) for value in inputs.values())
        tag = {} if has_link else {TAG_INPUT: self.tag}
        return super().add(class_type, **{**self._read_defaults(class_type), **inputs, **tag})

    def load(self, text="a fox", loader="CheckpointLoaderSimple", **inputs):
        """Sets the attributes model, clip, vae and texts."""
        node = self.add(loader, **inputs or {"ckpt_name": "xl.safetensors"})[0]
        self.model, self.clip, self.vae = ([node, socket] for socket in range(3))
        encoded = [self.add("CLIPTextEncode", clip=self.clip, text=each) for each in (text, "blurry")]
        self.texts = {"positive": encoded[0], "negative": encoded[1]}
        return self

    def load_without_encoder(self, name, width, **inputs):
        self.model = self.add("UNETLoader", unet_name=f"{name}.safetensors", **inputs)
        self.vae = self.add("VAELoader", vae_name="ae.safetensors")
        encoded = [self.add("SeededText", width=width, seed=seed) for seed in range(2)]
        self.texts = {"positive": encoded[0], "negative": encoded[1]}
        return self

    def patch(self, class_type, **inputs):
        self.model = self.add(class_type, model=self.model, **inputs)
        return self

    def adapt(self, weight=0.1):
        image = self.add("EmptyImage", width=SIDE, height=SIDE, color=0x4080C0)
        return self.patch("Adapt", encoder=self.add("LoadOwnModel", choice=0), image=image, weight=weight)

    def make_latent(self, batch_size=1):
        return self.add("EmptyLatentImage", width=SIDE, height=SIDE, batch_size=batch_size)

    def make_image(self):
        return self.add("EmptyImage", width=SIDE, height=SIDE, color=0x4080C0 + self.seed)

    def list_settings(self, **inputs):
        sampling = {"seed": self.seed, "steps": 2, "cfg": 3.0, "sampler_name": "euler", "scheduler": "simple"}
        return {"model": self.model, **self.texts, **sampling, **inputs}

    def sample(self, class_type="KSampler", latent=None, **inputs):
        return self.add(class_type, latent_image=latent or self.make_latent(), **self.list_settings(**inputs))

    def sample_custom(self, guider=None, sampler=None, latent=None):
        return self.add(
            "SamplerCustomAdvanced",
            noise=self.add("RandomNoise", noise_seed=self.seed),
            guider=guider or self.add("CFGGuider", model=self.model, cfg=3.0, **self.texts),
            sampler=sampler or self.add("KSamplerSelect", sampler_name="euler"),
            sigmas=self.add("BasicScheduler", model=self.model, scheduler="simple", steps=2),
            latent_image=latent or self.make_latent(),
        )

    def decode(self, latent):
        return self.add("VAEDecode", samples=latent, vae=self.vae)

    def render(self, *args, **inputs):
        return self.decode(self.sample(*args, **inputs))

    def detail(self, image):
        return self.add("Detail", model=self.model, **self.texts, image=image, vae=self.vae, seed=self.seed)

    def restore(self, image):
        return self.add("Restore", model=self.add("LoadOwnModel", choice=0), image=image)


IMPURE_PATCHES = ("PickLora", "PickScale", "PickPadding")
PATCHES = (*IMPURE_PATCHES, "Momentum", "ScaleLatents", "LoraLoaderModelOnly", "PassModel", "Adapt")
LASTING_PATCHES = ("PickPadding", "Momentum", "ScaleLatents")  # In ComfyUI alone, they affect later prompts.
SAMPLERS = ("KSampler", "ChainSampler", "PickCFG")
ENDINGS = ("", "", "detail", "restore", "grain")


@dataclasses.dataclass(frozen=True)
class Edit:
    """One prompt of a user's sequence. Calling it adds its nodes to a Workflow."""

    text: str = "a fox"
    has_random_word: bool = False
    patches: tuple = ()
    strength: float = 0.9
    sampler: str = "KSampler"
    ending: str = ""

    def __call__(self, g):
        impure = {"choice": RANDOM, "seed": g.seed}
        g.load(g.add("PickWord", text=self.text, **impure) if self.has_random_word else self.text)
        lora = {"lora_name": "xl_lokr.safetensors", "strength_model": self.strength}
        inputs = {
            **dict.fromkeys(IMPURE_PATCHES, impure),
            "ScaleLatents": {"scale": self.strength},
            "LoraLoaderModelOnly": lora,
        }
        for name in self.patches:
            if name == "Adapt":
                g.adapt(self.strength / 10)
            else:
                g.patch(name, **inputs.get(name, {}))
        if self.sampler == "PickCFG":
            image = g.decode(g.sample_custom(g.add("PickCFG", model=g.model, **g.texts, **impure)))
        else:
            image = g.render(self.sampler)
        if self.ending == "grain":
            return g.restore(g.add("PickPixel", image=g.add("AddGrain", image=image), **impure))
        return getattr(g, self.ending)(image) if self.ending else image


def draw_edits(seed, count=3):
    """Returns a prompt, and further ones that each change the seed and at most one other thing."""
    rng = random.Random(seed)
    draws = {
        "text": lambda: rng.choice(("a fox", "a hen", "a boat")),
        "has_random_word": lambda: rng.random() < 0.3,
        "patches": lambda: tuple(rng.sample(PATCHES, rng.choice((0, 1, 2, 3)))),
        "strength": lambda: rng.choice((0.8, 0.9, 1.1)),
        "sampler": lambda: rng.choice(SAMPLERS),
        "ending": lambda: rng.choice(ENDINGS),
    }
    edits = [Edit(**{name: draw() for name, draw in draws.items()})]
    while len(edits) < count:
        name = rng.choice((*draws, "patches", "patches", ""))
        edits.append(dataclasses.replace(edits[-1], **({name: draws[name]()} if name else {})))
    return edits
