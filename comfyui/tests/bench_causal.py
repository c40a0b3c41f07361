# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's side of the part `comfyui` of `bench stream`. It is used as bench_recorded.py is."""

import json
import os
import time

from bench_forward import serve
from bench_recorded import Recorded

SIZES = dict(dim=1536, ffn_dim=8960, num_heads=12, num_layers=2)
LATENT = (1, 16, 2, 24, 40)  # two chunks
SIGMAS = (1.0, 0.9375, 0.8333, 0.625, 0.0)
# Only ComfyUI embeds the text in every forward. With two blocks, a text of 512 tokens would make that far too costly.
TEXT_TOKENS = 8


class Causal(Recorded):
    def write_causal(self, request):
        model = self.comfy.ldm.wan.model.WanModel(**SIZES, device="meta", operations=self.comfy.ops.disable_weight_init)
        weights = {
            name: self._noise(*t.shape, seed=i) * (t[0].numel() ** -0.5 if t.dim() > 1 else 0.3)
            for i, (name, t) in enumerate(model.state_dict().items())
        }
        self.comfy.utils.save_torch_file(
            weights, request["file"], {"config": json.dumps({"transformer": {"causal_ar": True}})}
        )
        return {}

    def load_causal(self, request):
        os.environ["DISTORCH_CONNECTION"] = request["connection"]
        self.sides["local"] = self.comfy.sd.load_diffusion_model(request["file"], {"dtype": self.torch.float32})
        self.sides["cluster"] = self.pack.nodes.LoadDiffusionModel().load(
            os.path.basename(request["file"]), "f32", 0.0, ""
        )[0]
        if not self.sides["cluster"].forms.is_causal:
            raise RuntimeError("the model has no hand-written causal graph")
        return {}

    def chunk(self, request):
        """Returns the time from the first chunk's last step to the second chunk's: one commit and all steps."""
        side, x, ends = request["side"], self._noise(*LATENT), []
        text = [[self._noise(1, TEXT_TOKENS, 4096), {}]]
        arguments = (
            self.sides[side],
            x,
            1.0,
            self.comfy.samplers.ksampler("ar_video"),
            self.torch.tensor(SIGMAS),
            text,
            text,
            x * 0,
        )
        self.outputs[side] = self.comfy.sample.sample_custom(
            *arguments, callback=lambda *_: ends.append(time.perf_counter()), disable_pbar=True, seed=1
        )
        return {"seconds": ends[-1] - ends[-len(SIGMAS)]}


if __name__ == "__main__":
    serve(Causal)
