# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A custom node file of `bench evening`: it adds noise to each saved PNG image.

Simulated GPUs return almost constant images, which compress many times faster than a photograph. The noise is added
while saving, so an image costs the same time whichever GPU has computed it. Equal images stay equal.
"""

from __future__ import annotations

import functools
from typing import Any

import numpy
from PIL import Image, ImageChops

NODE_CLASS_MAPPINGS: dict[str, Any] = {}

DEVIATION = 3  # in levels of 255. A file of 1024×1024 pixels then has about 1.7 MB, as a photograph does.
save = Image.Image.save


@functools.cache
def draw_grain(width: int, height: int) -> Image.Image:
    noise = numpy.random.default_rng(0).standard_normal((height, width, 3), dtype=numpy.float32)
    return Image.fromarray((DEVIATION * noise).round().astype(numpy.int8).view(numpy.uint8))


def save_with_grain(image: Image.Image, target: Any, *args: Any, **kwargs: Any) -> None:
    if image.mode == "RGB" and str(target).endswith(".png"):
        image = ImageChops.add_modulo(image, draw_grain(*image.size))
    save(image, target, *args, **kwargs)


Image.Image.save = save_with_grain
