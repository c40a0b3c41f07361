# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""LoRA files with the keys of published ones, on a local MODEL and on the cluster."""

import pathlib
import unittest

import torch
from graph import Graph
from report import distance, row
from safetensors.torch import load_file, save_file
from world import DEMO, Sampling, World

LIMIT = 1e-4
LEAST_EFFECT = 1e-2  # of a LoRA on the latent, so that a LoRA without effect cannot pass
PREFIX = "diffusion_model."
RANK = 4
IMAGE = "256x256,tokens=16,batch=1"
VIDEO = "64x64,frames=9,tokens=16,batch=1"

Tensors = dict[str, torch.Tensor]


def noise(generator: torch.Generator, *shape: int, spread: float = 0.05) -> torch.Tensor:
    return torch.randn(shape, generator=generator) * spread


def extract(weights: Tensors, tables: bool = False) -> Tensors:
    """Returns a random LoRA with the keys of lightx2v's: a pair for each matrix, and differences
    of biases, norms and kernels. With tables, all other parameters get differences too.
    """
    g, lora = torch.Generator().manual_seed(24), {}
    for name, t in sorted(weights.items()):
        layer, _, part = (PREFIX + name).rpartition(".")
        if part == "bias":
            lora[f"{layer}.diff_b"] = noise(g, *t.shape, spread=0.02)
        elif part == "weight" and t.ndim == 2:
            lora[f"{layer}.lora_down.weight"] = noise(g, RANK, t.shape[1])
            lora[f"{layer}.lora_up.weight"] = noise(g, t.shape[0], RANK)
        elif part == "weight":
            lora[f"{layer}.diff"] = noise(g, *t.shape, spread=0.02)
        elif tables:
            lora[f"{PREFIX}{name}.diff"] = noise(g, *t.shape, spread=0.02)
    return lora


def write_lightx2v_style(checkpoint: pathlib.Path, lora: pathlib.Path) -> None:
    """Writes a LoRA with the keys of lightx2v's for a checkpoint that has ComfyUI's names."""
    save_file(extract(load_file(checkpoint)), lora)


class LoRAFiles(unittest.TestCase):
    world: World

    def deploy(self, family: str, workload: str) -> Tensors:
        """Deploys a family's small model until the end of the check, and returns its weights."""
        g, cluster = Graph(), self.world.cluster
        g.add("DistorchTestFamilyFile", model=g.add("DistorchTestFamily", family=family))
        self.assertEqual(self.world.comfy.run(g).status, "success")
        cluster.wait_until(f"{family} on both agents", lambda: cluster.copies(f"{family}.safetensors") == 2)
        cluster.deploy(f"lora-{family}", workload, "f32", {}, f"{family}.safetensors")
        self.addCleanup(cluster.command, "undeploy", f"lora-{family}")
        return load_file(self.world.folder / "models" / f"{family}.safetensors")

    def save(self, name: str, lora: Tensors) -> str:
        save_file(lora, self.world.comfy.base / "models" / "loras" / f"{name}.safetensors")
        return f"{name}.safetensors"

    def sample(self, family: str, files: list[str], remote: bool, extra: str = "", seed: int = 3) -> torch.Tensor:
        g = Graph()
        model = self.world.remote(g, f"lora-{family}") if remote else g.add("DistorchTestFamily", family=family)
        for file in files:
            model = g.add("LoraLoaderModelOnly", model=model, lora_name=file, strength_model=0.8)
        text = g.add("DistorchTestFamilyText", family=family, seed=1, extra=extra)
        latent = g.add(
            "KSampler",
            model=model,
            seed=seed,
            steps=2,
            cfg=1.0,
            sampler_name="euler",
            scheduler="simple",
            positive=text,
            negative=text,
            latent_image=[text[0], 1],
            denoise=1.0,
        )
        saved = g.save(g.add("DistorchTestFamilyLatent", samples=latent), "lora-files")
        return self.world.comfy.run(g).latent(self.world.comfy, saved)

    def compare(self, what: str, family: str, files: list[str], extra: str = "") -> None:
        local = self.sample(family, files, False, extra)
        d = distance(self.sample(family, files, True, extra), local)
        row(f"{family}: {what}", f"{d:.1e}", f"{LIMIT:g}", d <= LIMIT)
        self.assertLessEqual(d, LIMIT)
        self.assertGreater(distance(self.sample(family, [], False, extra), local), LEAST_EFFECT)

    def test_every_parameter(self) -> None:
        """Each family gets a LoRA with a patch of every parameter, some of which ComfyUI skips."""
        info = self.world.comfy.get("/object_info/DistorchTestFamily")["DistorchTestFamily"]
        for family, extra, workload in (
            ("wan_i2v", "image", VIDEO),
            ("wan_vace", "control", VIDEO),
            ("hunyuan_video", "", VIDEO),
            ("ltxv", "", "128x128,frames=17,tokens=16,batch=1"),
            ("ltx2", "", "192x128,frames=17,tokens=16,batch=1"),
            ("flux2", "", "256x256,tokens=512,batch=1"),
            ("sd35", "", "128x128,tokens=16,batch=1"),  # its position table ends there
            *((name, "", IMAGE) for name in ("qwen_image", "chroma", "krea2", "lumina2", "z_image")),
        ):
            if family not in info["input"]["required"]["family"][0]:
                row(f"{family}: this ComfyUI does not know it", "-")
                continue
            with self.subTest(family):
                file = self.save(f"every-{family}", extract(self.deploy(family, workload), tables=True))
                self.compare("a patch of every parameter", family, [file], extra)
            self.doCleanups()

    def test_lightx2v(self) -> None:
        """The LoRA for text to video also runs on image to video, without its narrower kernel."""
        self.deploy("wan_t2v", VIDEO)
        self.deploy("wan_i2v", VIDEO)
        file = "lightx2v.safetensors"
        checkpoint = self.world.folder / "models" / "wan_t2v.safetensors"
        write_lightx2v_style(checkpoint, self.world.comfy.base / "models" / "loras" / file)
        self.compare("lightx2v's keys", "wan_t2v", [file])
        self.compare("lightx2v's keys for text to video", "wan_i2v", [file], "image")
        self.assertIn("patch_embedding.weight is skipped", (self.world.comfy.base / "log.txt").read_text())

    def test_wan_control(self) -> None:
        """A control LoRA widens the first layer. Runs without it keep their output."""
        weights, g = self.deploy("wan_t2v", VIDEO), torch.Generator().manual_seed(1)
        width, first = len(weights["patch_embedding.bias"]), PREFIX + "patch_embedding"
        before = self.sample("wan_t2v", [], True, seed=4)
        control = {
            f"{first}.lora_A.weight": noise(g, RANK, 32, 1, 2, 2, spread=0.2),
            f"{first}.lora_B.weight": noise(g, width, RANK, 1, 1, 1, spread=0.2),
            f"{first}.reshape_weight": torch.tensor([width, 32, 1, 2, 2]),
        }
        files = [self.save("control", control), self.save("control-speed", extract(weights))]
        self.compare("a control LoRA", "wan_t2v", files[:1], "image")
        self.compare("a control LoRA, then lightx2v's keys", "wan_t2v", files, "image")
        self.compare("lightx2v's keys, then a control LoRA", "wan_t2v", files[::-1], "image")
        self.sample("wan_t2v", [], True, seed=5)  # so that ComfyUI has no cached result for the next
        self.assertTrue(torch.equal(self.sample("wan_t2v", [], True, seed=4), before))

    def test_flux_control(self) -> None:
        """BFL's control LoRAs widen img_in and replace the scales of norms."""
        weights, g = load_file(DEMO / "demo.safetensors"), torch.Generator().manual_seed(2)
        width, columns = weights["img_in.weight"].shape
        lora = {k: t.float() + noise(g, *t.shape, spread=0.2) for k, t in weights.items() if k.endswith("_norm.scale")}
        lora["img_in.lora_A.weight"], lora["img_in.lora_B.weight"] = noise(g, RANK, 2 * columns), noise(g, width, RANK)
        lora["img_in.lora_B.bias"] = noise(g, width)
        self.world.cluster.deploy("lora-flux", IMAGE, "f32", {})
        self.addCleanup(self.world.cluster.command, "undeploy", "lora-flux")
        how = Sampling(steps=4, loras=[("LoraLoaderModelOnly", self.save("bfl-control", lora), 0.8)])
        d = self.world.compare(how, "lora-flux")
        row("flux: BFL's control LoRA", f"{d:.1e}", f"{LIMIT:g}", d <= LIMIT)
        self.assertLessEqual(d, LIMIT)

    def test_lokr_with_infinite_alpha(self) -> None:
        g, lora = torch.Generator().manual_seed(3), {}
        for name, t in self.deploy("z_image", IMAGE).items():
            if name.startswith("layers.") and ".feed_forward." in name:
                layer = PREFIX + name.removesuffix(".weight")
                lora[f"{layer}.lokr_w1"] = noise(g, 4, 4, spread=0.2).half()
                lora[f"{layer}.lokr_w2"] = noise(g, t.shape[0] // 4, t.shape[1] // 4).half()
                lora[f"{layer}.alpha"] = torch.tensor(9999999999.0).half()
        self.compare("LoKr whose alpha is infinite", "z_image", [self.save("lokr", lora)])
