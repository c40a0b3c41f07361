# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The part of Save a report with the records of recent prompts and the failures of children and jobs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..scheduler.records import Record
from ..scheduler.retries import failures

Clean = Callable[..., str]  # report_redaction.redact, with the secrets
SAMPLING_FIELDS = ("route", "gpus", "is_split", "is_early", "work", "seconds", "alone_seconds")


def cut_node_error(text: str) -> str:
    """Removes the error that follows "node 3 (KSampler) failed".

    The list of failures has the part that may be shown.
    """
    return "".join(text.partition(") failed")[:2])


def clean_reason(reason: str, prompts: list[dict[str, Any]], clean: Clean) -> str:
    """Only the error after a colon can quote the prompt. Gaps in the fixed clause would disclose the prompt's words."""
    clause, colon, error = cut_node_error(reason).partition(": ")
    return clean(clause) + colon + clean(error, prompts)


def describe_record(record: Record, clean: Clean) -> dict[str, Any]:
    samplings = [{name: getattr(each, name) for name in SAMPLING_FIELDS} for each in record.samplings.values()]
    return {**record.describe(), "reason": clean_reason(record.reason, [record.prompt], clean), "samplings": samplings}


def describe_failure(entry: failures.Entry, clean: Clean) -> dict[str, Any]:
    """Only a node sees a prompt's texts. Agents get tensors, so their errors keep their words and quoted names."""
    failure = entry.failure
    is_in_node = failure.stage in failures.WORKFLOW_STAGES and failure.prompt is not None
    prompts = [failure.prompt] if is_in_node else []
    error_type = failure.error.partition(": ")[0]
    if failure.is_private and is_in_node:
        error = error_type if error_type.isidentifier() and error_type.endswith(("Error", "Exception")) else ""
    else:
        error = clean(failure.error, prompts, keeps_quotes=not is_in_node)
    return {
        "pc": entry.gpu,
        "stage": failure.stage,
        "summary": clean(failure.summary, prompts),
        "error": error,
        "traceback": list(failure.frames),
        "output": [clean(line, keeps_quotes=True) for line in failure.output],
    }
