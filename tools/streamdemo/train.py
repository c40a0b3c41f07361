# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

"""Trains the streaming demo on one CPU thread. It needs only PyTorch. demo/README.md describes the toy.

Positions, velocities and colours are complex numbers. A position has one phase per axis, so moving is a
rotation, and the disc wraps at the edges. A "code" is [..., 4]: x, y, velocity and colour.
"""

from __future__ import annotations

import argparse
import json
import math
import struct
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

# model/streamdemo has the same settings, and the words in the same order.
SIDE, WINDOW, TEXT_WIDTH = 64, 3, 16
SIGMAS = torch.tensor([1.0, 0.6, 0.4, 0.2])
PALETTE = torch.tensor([[0.95, 0.25, 0.25], [0.98, 0.85, 0.2], [0.25, 0.85, 0.35], [0.25, 0.5, 1.0]])
COMPASS = torch.tensor([1, 1j, -1, -1j])
BACKGROUND, RADIUS = 0.1, 11
SPEED = 2 * math.pi * 8 / SIDE  # radians per latent frame
AMPLITUDE = 2.0  # of a code in the latent
CHANNELS = 8  # of WAN's 16. The others get zero weights.
HIDDEN, HEADS, BLOCKS, CLIP_FRAMES = 64, 4, 2, 8


def rotation(angle: Tensor) -> Tensor:
    return torch.polar(torch.ones_like(angle), angle)


def normalise(z: Tensor) -> Tensor:
    return z / (z.abs() + 1e-6)


def complex_noise(*shape: int) -> Tensor:
    return torch.view_as_complex(torch.randn(*shape, 2))


def motion(words: Tensor) -> Tensor:
    """Returns the x and y angles of one latent frame, for words [..., 2] of colour and direction."""
    return SPEED * torch.view_as_real(COMPASS[words[..., 1]])


def encode(position: Tensor, words: Tensor) -> Tensor:
    """Returns the channels that every cell of a latent frame holds. This is the fixed encoder."""
    return AMPLITUDE * torch.view_as_real(torch.cat([position, COMPASS[words.flip(-1)]], -1)).flatten(-2)


def offsets(position: Tensor, side: int) -> Tensor:
    """Returns the phases [..., 2, side, side] of a grid's cells relative to position."""
    axis = rotation((torch.arange(side) + 0.5) * 2 * math.pi / side) * position.conj()[..., None]
    return torch.stack(torch.broadcast_tensors(axis[..., 0, None, :], axis[..., 1, :, None]), -3)


def render(position: Tensor, words: Tensor, side: int) -> Tensor:
    """Returns the four video frames [N, 4, 3, side, side] of each latent frame."""
    centre = position.angle()[:, None] + motion(words)[:, None] * torch.arange(-3, 1)[:, None] / 4
    d = (torch.arange(side) + 0.5 - centre[..., None] * side / (2 * math.pi) + side / 2) % side - side / 2
    distance = torch.hypot(d[..., 0, None, :], d[..., 1, :, None])
    cover = (0.5 + (RADIUS * side / SIDE - distance) / 1.5).clamp(0, 1)[:, :, None]
    return BACKGROUND + cover * (PALETTE[words[:, 0]] - BACKGROUND)[:, None, :, None, None]


def mlp(inputs: int, width: int, activation: nn.Module) -> nn.Sequential:
    return nn.Sequential(nn.Linear(inputs, width), activation, nn.Linear(width, HIDDEN))


def modulate(x: Tensor, shift: Tensor, scale: Tensor) -> Tensor:
    return torch.addcmul(shift, F.layer_norm(x, [HIDDEN], eps=1e-6), 1 + scale)


def rope(x: Tensor, frame: Tensor, cell: Tensor) -> Tensor:
    """Applies WAN's rotary positions to x [B, T, tokens, HIDDEN]. Cells count a 4x4 grid row by row."""
    axes = ((frame, 4), (cell // 4, 2), (cell % 4, 2))
    angle = torch.cat([at[:, None] * 1e4 ** (-torch.arange(n) / n) for at, n in axes], -1).repeat(1, HEADS)
    return torch.view_as_real(torch.view_as_complex(x.unflatten(-1, (-1, 2))) * rotation(angle)).flatten(-2)


class Attention(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.q, self.k, self.v, self.o = (nn.Linear(HIDDEN, HIDDEN) for _ in range(4))
        self.norm_q, self.norm_k = nn.RMSNorm(HIDDEN, 1e-6), nn.RMSNorm(HIDDEN, 1e-6)

    def project(self, x: Tensor, source: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        return self.norm_q(self.q(x)), self.norm_k(self.k(source)), self.v(source)

    def forward(self, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | float = 0.0) -> Tensor:
        q, k, v = (t.unflatten(-1, (HEADS, -1)).transpose(2, 3) for t in (q, k, v))
        weights = (q @ k.mT / math.sqrt(HIDDEN / HEADS) + mask).softmax(-1)
        return self.o((weights @ v).transpose(2, 3).flatten(-2))


def with_cache(own: Tensor, history: Tensor) -> Tensor:
    """Appends each frame's window and sink. The sink is from another clip, as it is long outdated in a stream."""
    past = own.index_select(0, history)
    return torch.cat([own, *(past.roll(age, 1) for age in range(1, WINDOW + 1)), past.roll(1, 0)], 2)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.self_attn, self.cross_attn = Attention(), Attention()
        self.norm3, self.ffn = nn.LayerNorm(HIDDEN, 1e-6), mlp(HIDDEN, 2 * HIDDEN, nn.GELU("tanh"))
        self.modulation = nn.Parameter(torch.tensor([0, 0, 1.0, 0, 0, 1.0])[None, :, None].repeat(1, 1, HIDDEN))
        # Head n starts by attending to the frame n before, which is slow to learn.
        a = self.self_attn
        for linear, norm, age in ((a.q, a.norm_q, torch.arange(HEADS)), (a.k, a.norm_k, torch.zeros(HEADS))):
            linear.weight.data *= 0.2
            linear.bias.data.view(HEADS, -1)[:, :2] = 12 * torch.view_as_real(rotation(-age.float()))
            norm.weight.data.view(HEADS, -1)[:, :2] = 1.8

    def forward(self, x: Tensor, time: Tensor, text: Tensor, cells: Tensor, history: Tensor) -> Tensor:
        m = (time + self.modulation.flatten()).chunk(6, -1)
        y = modulate(x, m[0], m[1])
        q, k, v = self.self_attn.project(y, y)
        age = torch.arange(WINDOW + 2).repeat_interleave(len(cells))
        q, k = rope(q, 0 * cells, cells), rope(with_cache(k, history), -age, cells.repeat(WINDOW + 2))
        mask = -1e4 * (age > torch.arange(x.shape[1])[:, None, None, None])
        x = x + m[2] * self.self_attn(q, k, with_cache(v, history), mask)
        x = x + self.cross_attn(*self.cross_attn.project(self.norm3(x), text))
        return x + m[5] * self.ffn(modulate(x, m[3], m[4]))


def random_words(clips: int, frames: int, change: float) -> Tensor:
    segment = (torch.rand(clips, frames, 2) < change).cumsum(1)
    return torch.randint(4, (clips, frames + 1, 2)).gather(1, segment)


def average_along_path(seen: Tensor, words: Tensor, step: Tensor) -> Tensor:
    """Returns the mean position in the window, after moving each frame's to the present."""
    path = rotation(motion(words).cumsum(1))
    padded, frames = F.pad(seen * path.conj(), (0, 0, WINDOW, 0)), seen.shape[1]
    decay = torch.tensor([1, 1, 1, 0.4])[step][:, None, None]  # the last step must not blend positions
    return normalise(path * sum(padded[:, WINDOW - age :][:, :frames] * decay**age for age in range(WINDOW + 1)))


def add_noise(position: Tensor, sigma: Tensor) -> Tensor:
    """Returns the position that the mean of a noisy frame's 64 cells shows."""
    return (1 - sigma) * position + sigma * complex_noise(*position.shape) / (8 * AMPLITUDE)


def perturb(position: Tensor) -> Tensor:
    return position + 0.15 * torch.rand(*position.shape) * complex_noise(*position.shape)


def ordinary_clips(n: int) -> list[tuple[Tensor, ...]]:
    """Returns (seen, target, words, sigma) of commits, and of the noisy frames that read them."""
    words, sigma = random_words(n, CLIP_FRAMES, 0.4), SIGMAS[torch.arange(n) % 4]
    angle = (motion(words) + 0.4 * torch.randn(n, CLIP_FRAMES, 2)).cumsum(1) + 2 * math.pi * torch.rand(n, 1, 2)
    committed = perturb(rotation(angle))
    target = normalise(committed).roll(1, 1) * rotation(motion(words))
    seen = add_noise(perturb(target), sigma[:, None, None])
    target[:, 0] = normalise(seen[:, 0])
    return [(committed, committed, words, 0 * sigma), (seen, target, words, sigma)]


def pipeline_clips(n: int) -> tuple[Tensor, ...]:
    """Returns clips of the step pipeline, whose caches hold only the noisy inputs of their own step.

    No output feeds back there. A path can only arise from noise that each step smooths along the prompt's motion.
    """
    words, step = random_words(n, 2 * CLIP_FRAMES, 0.08), torch.arange(n) % 4
    position, inputs = complex_noise(*words.shape), []
    for i, sigma in enumerate(SIGMAS):
        inputs.append(add_noise(perturb(position) * (1 - 0.6 * torch.rand(*words.shape) ** 4), sigma))
        position = average_along_path(inputs[i], words, torch.tensor([i]))
    seen, words = torch.stack(inputs)[step, torch.arange(n), CLIP_FRAMES:], words[:, CLIP_FRAMES:]
    return seen, average_along_path(seen, words, step), words, SIGMAS[step]


class Model(nn.Module):
    """A causal WAN with one latent frame per chunk."""

    file, steps, rate = "stream-demo.safetensors", 4000, 0.01
    config = {"causal_ar": True, "num_heads": HEADS, "text_dim": TEXT_WIDTH}
    metadata = {"num_heads": str(HEADS), "config": json.dumps({"transformer": config})}

    def __init__(self) -> None:
        super().__init__()
        self.patch_embedding = nn.Linear(4 * CHANNELS, HIDDEN)
        self.text_embedding, self.time_embedding = mlp(TEXT_WIDTH, HIDDEN, nn.GELU("tanh")), mlp(256, HIDDEN, nn.SiLU())
        self.time_projection = nn.Sequential(nn.SiLU(), nn.Linear(HIDDEN, 6 * HIDDEN))
        self.blocks = nn.ModuleList(Block() for _ in range(BLOCKS))
        self.head = nn.ModuleDict({"head": nn.Linear(HIDDEN, 4 * CHANNELS)})
        self.head.modulation = nn.Parameter(torch.zeros(1, 2, HIDDEN))
        nn.init.normal_(self.text_embedding.get_parameter("0.weight"), std=2)
        nn.init.normal_(self.patch_embedding.bias)

    def forward(self, x: Tensor, sigma: Tensor, words: Tensor, cells: Tensor, history: Tensor) -> Tensor:
        """Returns the flow of x [B, T, tokens, 4, CHANNELS]. Clip b reads the cache of clip history[b]."""
        angle = 1000 * sigma[:, None, None, None] * 1e4 ** (-torch.arange(128) / 128)
        time = self.time_embedding(torch.cat([angle.cos(), angle.sin()], -1))
        text = F.embedding(words + torch.tensor([0, 4]), self.text_embedding(torch.eye(TEXT_WIDTH)))
        x, projected = self.patch_embedding(x.mT.flatten(-2)), self.time_projection(time)
        for block in self.blocks:
            x = block(x, projected, text, cells, history)
        shift, scale = self.head.get_parameter("modulation")[0]
        return self.head["head"](modulate(x, shift + time, scale + time)).unflatten(-1, (4, CHANNELS))

    def losses(self, progress: float) -> Tensor:
        # All 16 tokens of a frame are alike, so most of the training uses a few.
        n, cells = (8, torch.randperm(16)[:2]) if progress < 0.85 else (4, torch.arange(16))
        seen, target, words, sigma = map(torch.cat, zip(*ordinary_clips(n), pipeline_clips(2 * n)))
        s = sigma[:, None, None, None, None]
        x = encode(seen, words)[:, :, None, None]
        x[..., 4:] = (1 - s) * x[..., 4:] + (s / 8 + 0.05) * torch.randn_like(x[..., 4:])
        noise = torch.randn(4 * n, CLIP_FRAMES, len(cells), 4, CHANNELS)
        x = x + (s + 0.2 * torch.rand_like(s) * (s == 0)) * (noise - noise.mean((2, 3), keepdim=True))
        history = torch.cat([torch.arange(n), torch.arange(n), torch.arange(2 * n, 4 * n)])
        error = x - s * self(x, sigma, words, cells, history) - encode(target, words)[:, :, None, None]
        loss = error.mean((2, 3)).norm(dim=-1) + 0.5 * error.norm(dim=-1).mean((2, 3))
        loss = loss[n:] / (0.4 + sigma[n:, None])
        return torch.stack([loss[:n].mean(), loss[n:].mean()])

    def export(self) -> dict[str, Tensor]:
        w = self.state_dict()
        w["patch_embedding.weight"] = pad_channels(w["patch_embedding.weight"].view(HIDDEN, CHANNELS, 1, 2, 2))
        for name in ("head.head.weight", "head.head.bias"):
            w[name] = pad_channels(w[name].unflatten(0, (4, CHANNELS))).flatten(0, 1)
        return w


def pad_channels(weight: Tensor) -> Tensor:
    return torch.cat([weight, torch.zeros_like(weight)], 1)


def conv(inputs: int, outputs: int, bias: bool = True) -> nn.Conv2d:
    return nn.Conv2d(inputs, outputs, 3, padding=1, bias=bias)


class MemoryBlock(nn.Module):
    def __init__(self, n: int) -> None:
        super().__init__()
        self.conv = nn.Sequential(conv(2 * n, n), nn.ReLU(), conv(n, n), nn.ReLU(), conv(n, n))
        self.conv.get_parameter("0.weight").data[:, n:] = 0

    def forward(self, x: Tensor) -> Tensor:
        previous = torch.cat([0 * x[:1], x[:-1]]).detach()
        return F.relu(x + self.conv(torch.cat([x, previous], 1)))


class TimeUpsample(nn.Module):
    def __init__(self, n: int, factor: int) -> None:
        super().__init__()
        self.conv = nn.Conv2d(n, n * factor, 1, bias=False)
        nn.init.dirac_(self.conv.weight, factor)

    def forward(self, x: Tensor) -> Tensor:
        """Also upsamples space. TAEHV does that first, which is slower and has the same result."""
        x = self.conv(x).reshape(-1, *x.shape[1:]).contiguous(memory_format=torch.channels_last)
        return F.interpolate(x, scale_factor=2)


class Decoder(nn.Module):
    """A narrow decoder with TAEHV's layout. The identities keep its layer numbers."""

    file, steps, rate = "stream-demo-decoder.safetensors", 3000, 0.004
    metadata: dict[str, str] = {}

    def __init__(self) -> None:
        super().__init__()
        layers = [nn.Identity(), conv(CHANNELS, 16), nn.ReLU()]
        for n, following, factor in ((16, 16, 1), (16, 8, 2), (8, 8, 2)):
            layers += [MemoryBlock(n) for _ in range(3)]
            layers += [nn.Identity(), TimeUpsample(n, factor), conv(n, following, bias=False)]
        self.decoder = nn.Sequential(*layers, nn.ReLU(), conv(8, 3))
        self.probes = nn.ModuleList([nn.Conv2d(16, 8, 1), nn.Conv2d(16, 12, 1)])
        self.to(memory_format=torch.channels_last)

    def losses(self, progress: float) -> Tensor:
        """Trains the cheap low-resolution levels first, through linear probes."""
        n = 16 if progress < 0.6 else 6
        position, words = rotation(2 * math.pi * torch.rand(n, 2)), torch.randint(4, (n, 2))
        is_repeated = torch.rand(()) < 0.5  # consecutive frames of a stream, instead of unrelated ones
        if is_repeated:
            words[1::2], position[1::2] = words[::2], position[::2] * rotation(motion(words[::2]))
        x = encode(position * (1.1 - 0.5 * torch.rand(n, 2) ** 3), words)[..., None, None]
        x = 3 * torch.tanh((x + 0.15 * torch.rand(n, 1, 1, 1) * torch.randn(n, CHANNELS, 8, 8)) / 3)
        x = self.decoder[:6](x.contiguous(memory_format=torch.channels_last))
        if progress < 0.2:
            want = encode(offsets(position, 8).movedim(1, -1), words[:, None, None].expand(n, 8, 8, 2))
            return F.mse_loss(self.probes[0](x), want.movedim(-1, 1))[None].sqrt()
        x = self.probes[1](self.decoder[6:12](x)) if progress < 0.6 else self.decoder[6:](x)
        want = render(position, words, x.shape[-1])
        error = x - want.view(x.shape)
        return torch.stack([error.square().mean().sqrt(), progress * error.abs().mean()])

    def export(self) -> dict[str, Tensor]:
        w = self.decoder.state_dict(prefix="decoder.")
        return {**w, "decoder.1.weight": pad_channels(w["decoder.1.weight"])}


class Muon(torch.optim.Optimizer):
    """Nesterov momentum, orthogonalised by Newton-Schulz iterations. Each group holds weights of one shape."""

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]  # it takes no closure
        for group in self.param_groups:
            weights = group["params"]
            grad = torch.stack([0 * w if w.grad is None else w.grad for w in weights]).flatten(2)
            momentum = group.setdefault("momentum", torch.zeros_like(grad)).lerp_(grad, 0.1)
            x = F.normalize(grad.lerp(momentum, 0.9), dim=(1, 2))
            is_tall = x.shape[1] > x.shape[2]
            x = x.mT if is_tall else x
            for _ in range(5):
                a = x @ x.mT
                x = 3.4445 * x + (2.0315 * a @ a - 4.775 * a) @ x
            for w, update in zip(weights, x.mT if is_tall else x):
                w.sub_(update.reshape(w.shape), alpha=group["lr"] * 0.2 * math.sqrt(x.shape[2]))


def write_safetensors(path: Path, weights: dict[str, Tensor], metadata: dict[str, str]) -> None:
    header: dict[str, object] = {"__metadata__": metadata}
    data = b""
    for name, w in weights.items():
        raw = struct.pack(f"<{w.numel()}e", *w.flatten().tolist())
        header[name] = {"dtype": "F16", "shape": list(w.shape), "data_offsets": [len(data), len(data) + len(raw)]}
        data += raw
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    path.write_bytes(struct.pack("<Q", len(text)) + text + data)


def train(net: Model | Decoder, steps: int, out: Path, checkpoint: Path | None) -> None:
    shapes = dict.fromkeys(w.shape for w in net.parameters() if w.ndim in (2, 4))
    optimisers = [
        Muon([{"params": [w for w in net.parameters() if w.shape == shape]} for shape in shapes], {}),
        torch.optim.Adam([w for w in net.parameters() if w.shape not in shapes], betas=(0.9, 0.98), fused=True),
    ]
    done, recent = 0, []
    if checkpoint and checkpoint.exists():
        done, states = torch.load(checkpoint)
        for part, state in zip([net, *optimisers], states):
            part.load_state_dict(state)
    for step in range(done + 1, steps + 1):
        torch.manual_seed(step)
        losses = net.losses(step / steps)
        net.zero_grad()
        losses.sum().backward()
        for optimiser in optimisers:
            for group in optimiser.param_groups:
                group["lr"] = net.rate * min(step / 30, 1 - step / steps)
            optimiser.step()
        recent.append(losses.sum().item())
        if step % 200 == 0 or step == steps:
            print(f"step {step}/{steps}: loss {sum(recent) / len(recent):.4f}", flush=True)
            recent.clear()
            write_safetensors(out / net.file, net.export(), net.metadata)
            if checkpoint:
                torch.save((step, [part.state_dict() for part in [net, *optimisers]]), checkpoint)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=["model", "decoder"])
    parser.add_argument("--out", type=Path, default=Path("model/streamdemo"), help="folder for the weights")
    parser.add_argument("--steps", type=int, help="default: as for the embedded weights")
    parser.add_argument("--checkpoint", type=Path, help="file to save to, and to resume from")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.manual_seed(0)
    net: Model | Decoder = Model() if args.part == "model" else Decoder()
    args.out.mkdir(parents=True, exist_ok=True)
    train(net, args.steps or net.steps, args.out, args.checkpoint)


if __name__ == "__main__":
    main()
