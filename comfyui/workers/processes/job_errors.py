# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes the exception that has ended a job, or has kept it from starting."""

from __future__ import annotations

import dataclasses
import traceback
from collections.abc import Iterator

import torch

from ...cluster.endpoint import faults
from ...prompts.graph import Prompt
from ...scheduler.retries import failures
from ..planning import catalog
from ..protocol.messages import JobFailure

CUDA_ERROR_MEMORY_ALLOCATION = 2
MPS_OUT_OF_MEMORY = "MPS backend out of memory"  # It begins the text of a plain RuntimeError.
OUT_OF_MEMORY = "the child process ran out of memory on its GPU"


def describe_error(error: BaseException, node_name: str) -> JobFailure:
    """Returns the stage, the summary and the true error for a child's message. A node may have wrapped that error."""
    frames = "".join(traceback.format_tb(error.__traceback__))

    def describe(stage: str, summary: str, text: str, is_private: bool = False) -> JobFailure:
        return {"stage": stage, "summary": summary, "error": text, "traceback": frames, "is_private": is_private}

    for cause in _list_causes(error):
        if (fault := faults.find_fault(cause)) is not None and fault.stage != "request":
            return describe(fault.stage, fault.summary, fault.detail)
        if _is_out_of_memory(cause):
            return describe(failures.CHILD_MEMORY, OUT_OF_MEMORY, _name_error(cause))
    return describe(failures.NODE, f"{node_name} failed", _name_error(error), _is_raised_by_other_pack(error))


def describe_refusal(error: Exception, prompt: Prompt) -> failures.Failure:
    """Returns the failure of a job that ComfyUI could not prepare."""
    fields = describe_error(error, "preparing the job")
    if fields["stage"] == failures.NODE:
        fields["stage"] = failures.PREPARE
    return dataclasses.replace(failures.parse_failure(fields), prompt=prompt)


def _is_out_of_memory(error: BaseException) -> bool:
    """The driver itself reports a full GPU when it loads a kernel or a library's workspace."""
    is_from_driver = isinstance(error, getattr(torch, "AcceleratorError", ()))
    if is_from_driver and getattr(error, "error_code", None) == CUDA_ERROR_MEMORY_ALLOCATION:
        return True
    return isinstance(error, torch.cuda.OutOfMemoryError) or str(error).startswith(MPS_OUT_OF_MEMORY)


def _name_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


def _list_causes(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _is_raised_by_other_pack(error: BaseException) -> bool:
    """Returns whether the innermost pack in the traceback is not distorch. PyTorch's own errors quote no text."""
    if type(error).__module__.partition(".")[0] == "torch":
        return False
    packs = [catalog.find_pack(frame.f_code.co_filename) for frame, _ in traceback.walk_tb(error.__traceback__)]
    innermost = next(filter(None, reversed(packs)), "")
    return innermost not in ("", catalog.find_pack(__file__))
