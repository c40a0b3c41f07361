# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prints, as JSON, the root mean square difference of images or videos from a reference, in levels of 8 bits.

    compare.py REFERENCE FILE...
"""

import json
import sys

import av
import numpy


def read_frames(path):
    with av.open(path) as container:
        return numpy.array([frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)], dtype=float)


def main():
    reference, *others = map(read_frames, sys.argv[1:])
    print(json.dumps([float(numpy.sqrt(numpy.mean((frames - reference) ** 2))) for frames in others]))


if __name__ == "__main__":
    main()
