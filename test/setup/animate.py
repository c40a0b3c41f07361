# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

"""Joins screenshots into a GIF: animate.py OUTPUT FRAME...

All frames get one palette, so that each stores only the pixels that have changed.
"""

import sys

from PIL import Image

FRAME_MILLISECONDS = 250
LAST_FRAME_MILLISECONDS = 3000


def main():
    output, *files = sys.argv[1:]
    frames = [Image.open(file).convert("RGB") for file in files]
    width, height = frames[0].size
    strip = Image.new("RGB", (width, height * len(frames)))
    for index, frame in enumerate(frames):
        strip.paste(frame, (0, index * height))
    palette = strip.quantize(255, Image.Quantize.MAXCOVERAGE, kmeans=2)
    first, *others = (frame.quantize(palette=palette, dither=Image.Dither.NONE) for frame in frames)
    durations = [FRAME_MILLISECONDS] * len(others) + [LAST_FRAME_MILLISECONDS]
    first.save(output, save_all=True, append_images=others, duration=durations, loop=0, optimize=True)


if __name__ == "__main__":
    main()
