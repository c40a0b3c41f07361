# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

"""Joins screenshots into a GIF: animate.py FOLDER GIF. Each file is named after its time in milliseconds."""

import sys
from pathlib import Path

from PIL import Image

SPEED = 2
LAST_FRAME_MILLISECONDS = 4000


def main(folder: str, output: str) -> None:
    files = sorted(Path(folder).glob("*.png"), key=lambda file: int(file.stem))
    durations = [(int(after.stem) - int(before.stem)) // SPEED for before, after in zip(files, files[1:])]
    images = [Image.open(file).convert("RGB") for file in files]
    # With one palette, a frame stores only the pixels that have changed.
    width, height = images[0].size
    sample = Image.new("RGB", (width, 2 * height))
    sample.paste(images[0])
    sample.paste(images[-1], (0, height))
    palette = sample.quantize(255, Image.Quantize.MAXCOVERAGE)
    first, *rest = (image.quantize(palette=palette, dither=Image.Dither.NONE) for image in images)
    first.save(output, save_all=True, append_images=rest, duration=[*durations, LAST_FRAME_MILLISECONDS], loop=0)


if __name__ == "__main__":
    main(*sys.argv[1:])
