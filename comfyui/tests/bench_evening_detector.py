# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A custom node file of `bench evening`: a detector for Impact Pack's FaceDetailer that always finds the same face.

The simulated models make no faces. The detection itself costs nothing, with distorch and without it.
"""

from __future__ import annotations

import sys
from typing import Any

import numpy

FACE_PIXELS = 128  # FaceDetailer's default settings enlarge its region to 1024×1024.


class Detector:
    def setAux(self, label: str | None) -> None:  # Impact Pack calls it by this name.
        pass

    def detect(self, image: Any, *args: Any, **kwargs: Any) -> tuple[tuple[int, ...], list[Any]]:
        """Returns the image's size and its segments. The face is the centre of a region three times as wide."""
        mask = numpy.pad(numpy.ones((FACE_PIXELS, FACE_PIXELS), numpy.float32), FACE_PIXELS)
        region = [0, 0, 3 * FACE_PIXELS, 3 * FACE_PIXELS]
        face = [FACE_PIXELS, FACE_PIXELS, 2 * FACE_PIXELS, 2 * FACE_PIXELS]
        return tuple(image.shape[1:3]), [sys.modules["impact.core"].SEG(None, mask, 1.0, region, face, "face", None)]


class FaceDetector:
    RETURN_TYPES = ("BBOX_DETECTOR",)
    FUNCTION = "make"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {}}

    def make(self) -> tuple[Detector]:
        return (Detector(),)


NODE_CLASS_MAPPINGS = {"EveningFaceDetector": FaceDetector}
