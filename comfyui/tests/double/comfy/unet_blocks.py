# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Blocks in the style of ComfyUI's U-Net. Each subclass of Block has one behaviour that a replay could get wrong."""

import random
import types

import torch
import torch.nn.functional as F

args = types.SimpleNamespace(scale=0.5)
SHIFT = 0.25
calls = 0
history = []


def activate(x):
    return F.gelu(x) * args.scale + SHIFT


class Block(torch.nn.Module):
    gain = 2.0

    def __init__(self):
        super().__init__()
        self.norm, self.to_q, self.to_k = torch.nn.LayerNorm(8), torch.nn.Linear(8, 8), torch.nn.Linear(8, 8)
        self.factors, self.count = [1.0], 0

    def forward(self, x, context, options):
        options["activations_shape"] = list(x.shape)
        h = activate(self.to_q(self.norm(x)) + self.to_k(context)).tanh() * self.gain * self.factors[0]
        for patch in options.get("patches", {}).get("middle_patch", ()):
            h = patch(h)
        return self.finish(x, h * options.get("strength", 1), options)

    def finish(self, x, h, options):
        return x + h if self.training else x - h


class WritesArgument(Block):
    def finish(self, x, h, options):
        x[:, :4] += h[:, 4:]
        return h


class ReturnsArgument(Block):
    def finish(self, x, h, options):
        return x.add_(h)


class ReturnsViews(Block):
    def finish(self, x, h, options):
        return h[:1], h[:, 2:3], x[1:], None


class Container:
    """Newer ComfyUIs pass the inputs of attention in such objects, so that it can free them early."""

    __slots__ = ("tensor",)

    def __init__(self, tensor):
        self.tensor = tensor

    def take(self):
        tensor, self.tensor = self.tensor, None
        return tensor


class UsesContainers(Block):
    def finish(self, x, h, options):
        return torch.add(*(container.take() for container in (Container(x), Container(h))))


class ComparesSigma(Block):
    def finish(self, x, h, options):
        return h if options["sigmas"][0] > 4 else x


class ListsSigma(Block):
    def finish(self, x, h, options):
        return h * options["sigmas"].tolist()[0]


class ConvertsSigma(Block):
    def finish(self, x, h, options):
        return h * float(options["sigmas"])


class ExportsSigma(Block):
    def finish(self, x, h, options):
        return h * options["sigmas"].numpy().item()


class ScalesBySigma(Block):
    def finish(self, x, h, options):
        return h * options["sigmas"]


class PassesSigmaAsNumber(Block):
    def finish(self, x, h, options):
        return torch.add(x, h, alpha=options["sigma"])


class SplitsAtIndices(Block):
    def finish(self, x, h, options):
        return torch.cat(torch.tensor_split(h, options["indices"], 1)[::-1], 1)


class ReadsActivation(Block):
    def finish(self, x, h, options):
        return h * h.mean().item()


class ReadsObject(Block):
    def finish(self, x, h, options):
        return h * options["schedule"].step


class CountsSteps(Block):
    def finish(self, x, h, options):
        return h * len(options["sample_sigmas"])


class DrawsNoise(Block):
    def finish(self, x, h, options):
        return h + torch.randn_like(h)


class DrawsNumber(Block):
    def finish(self, x, h, options):
        return h * random.random()


class CountsInModule(Block):
    def finish(self, x, h, options):
        self.count += 1
        return h * self.count


class CountsInClass(Block):
    calls = 0

    def finish(self, x, h, options):
        type(self).calls += 1
        return h * self.calls


class CountsInGlobal(Block):
    def finish(self, x, h, options):
        global calls
        calls += 1
        return h * calls


class CountsInList(Block):
    def finish(self, x, h, options):
        history.append(None)
        return h * len(history)


def _make_counter():
    count = 0

    def advance():
        nonlocal count
        count += 1
        return count

    return advance


_advance = _make_counter()


class CountsInClosure(Block):
    def finish(self, x, h, options):
        return h * _advance()


class KeepsActivation(Block):
    def finish(self, x, h, options):
        previous, self.previous = getattr(self, "previous", x), h
        return h + previous


class ConsumesOption(Block):
    def finish(self, x, h, options):
        return h * options["residuals"].pop()
