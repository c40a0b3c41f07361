# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The typed reasons for the scheduler's decisions, with the words that the user reads.

The core chooses a Reason, and fills in its fields: Reason.FAILED_JOBS(place="attic"). The result is a Clause.
"""

from __future__ import annotations

import enum

from ..prompts.refusals import Obstacle

DIFFERS = "this image may differ from the earlier one"
DIFFERS_FROM = DIFFERS + ", which {origin} made"


class Clause(str):
    """The wording of a reason. Code decides by its reason, and never by its text."""

    reason: Reason


@enum.unique
class Reason(enum.Enum):
    """Each value is a clause that can follow "because", unless it begins with a capital letter."""

    def __call__(self, **fields: object) -> Clause:
        clause = Clause(self.value.format(**fields))
        clause.reason = self
        return clause

    # These say why a GPU or its backend is refused a prompt. scheduler/placement/filters.py chooses them.
    NOT_LISTED = "it is not listed"
    UNKNOWN_GPU = "{name} is unknown, paused, excluded or unreachable"
    SWITCHED_OFF = "it is switched off"
    NO_COMFYUI = 'its PC runs no ComfyUI for this PC. Press "Install ComfyUI" and "Allow ComfyUI jobs" there'
    NO_WORKER = "{gpu} takes no queued prompts, because {cause}"
    FAILED_CHECK = "it has failed a check"
    NO_CHILD = "{inventory}"
    DIRECT_JOBS_OFF = 'the setting "Run ComfyUI\'s own code on other GPUs" is off'
    SAMPLING_AHEAD_OFF = "nothing is sampled ahead"
    REFUSED = "{refusal}"  # See prompts/refusals.py.
    OTHER_VERSION = "its ComfyUI differs from this PC's"
    UNPROVEN_VERSION = (
        "its ComfyUI ({version}) differs from this PC's, and has yet to repeat an image of this workflow. "
        "It tries that while idle, after this GPU has made one"
    )
    SHARED_WITH_COMFYUI = "ComfyUI has models on {place}, so distorch's agent may not use that GPU"
    FAILED_DIRECT_JOBS = "{failure}"
    FAILED_JOBS = "{place} has failed repeatedly with this workflow"
    FAILED_ROUTE = "the last attempt on {place} has failed: {failure}"
    TOO_LARGE = "it does not fit {place} ({cause})"
    OTHER_OWNER = "{place} is reserved for a model of distorch's agent"
    RUNS_ON_CHOSEN_GPU = "it runs on the GPU that you have chosen for it"
    PINNED_TO_TURN = "its route is fixed, and no job could have made that image"
    PINNED_ELSEWHERE = "the prompt must run on another GPU than {place}"
    WAS_SLOWER = "the other GPUs made this workflow slower"
    MISPREDICTED = "earlier jobs of this workflow differed from their prompts"
    ONLY_AGENT = (
        "{place} cannot run it with ComfyUI's own code ({cause}), and would round differently. "
        "To accept that, choose that GPU in the menu Route"
    )

    # These say why a prompt has its route.
    CHOSEN_IN_TAB = "you chose that in the tab"
    LEAVES_GPUS_OUT = "{cause}, but more GPUs would not make this prompt faster"
    IS_PREPARED = "it has prepared this image already"
    JOINS_QUEUE = "other prompts are waiting, so each GPU computes whole prompts"
    SAME_ROUTE = "this image had that route before"
    HAS_RESULT = "ComfyUI has its result already"
    MEASURED_FASTER = "{place} is about {speedup:.1f} times as fast"
    EXPECTED_FASTER = "{place} is expected to be faster"
    REMOTE_FILE = "{name} is only on {pcs}"
    OUT_OF_MEMORY = "this GPU has run out of memory with this size"
    EXCEEDS_RAM = "the models exceed this PC's GPU and RAM"
    NO_LOADER = Obstacle.NO_SAMPLER.value
    SINGLE_IMAGES_OFF = 'the setting "Also share single images" is off'
    NO_TAKER = "no other GPU can take it now"
    NO_OTHER_GPU = "no other GPU is ready"
    NO_ANSWER = "no other GPU answers"
    NO_ESTIMATES = "the GPUs have no forecast for this workflow yet, so its first prompt measures them"
    NO_GAIN = "no other route would make one image clearly faster"
    SMALL_GAIN = "{place} would save less than a second"
    SERVES_QUEUE = "the other GPUs sample the prompts that wait"
    MUST_COPY = "{place} would first have to copy the models"
    MUST_LOAD = "{place} would first have to load the models"

    # These say why ComfyUI computes a prompt that another GPU was to compute.
    SLOW_ADOPTION = "ComfyUI needs as long to run this workflow with finished steps as to compute them"
    SHARES_STEPS = "{gpus} can each compute a part of every step"
    SHARED_STEPS = "{gpus} {verb} computed a part of its steps"
    PARTNER_LEFT = "ComfyUI computes the steps without {gpu}, because {cause}"
    NO_PARTNER = "{gpu} cannot share its steps, because {cause}"
    SOME_STEPS_WHOLE = "ComfyUI computes some steps without {gpu}, because {cause}"
    TOKENS_REFUSED = "its forwards cannot be divided by tokens: {cause}"
    TOKENS_TOO_SLOW = "a divided block was not faster than a whole one, as with a slow PCIe slot or a busy GPU"
    NO_DIVISION = "its steps have no parts that two GPUs could share"
    NO_KEY = "another GPU cannot repeat the sampling of {node}, because of {cause}"
    UNSHAREABLE_PATCH = "{node} may need all parts of a step on one GPU. Bypass it to share the steps"
    MIXES_ROWS = "{node} gives another result if a step is divided. Bypass it to share the steps"
    KEEPS_STATE = "{node} keeps values from one step for later. Bypass it to share the steps"
    WRITES_VARIABLE = "a step with {node} writes the variable {variable}. Bypass that node to share the steps"
    PATCH_ON_TRIAL = (
        "{node} patches the model, so one Run with these settings has whole steps, which another GPU compares with "
        "divided ones. If they agree, the following Runs are shared"
    )
    CHANGES_MODEL = "{node} loads or changes a model before it samples. Give it a finished model to share the steps"
    PACKS_SAMPLER = "{node} samples with {code}. Choose another sampler to share the steps"
    SMALL_SAMPLING = "{node} samples fewer than 512 × 512 pixels at a time, for which one GPU is as fast as two"
    HAS_NOT_SAMPLED = "{node} has not called ComfyUI's sampler"
    COUPLED_ROWS = "{patch} may need all parts of a step on one GPU"
    OTHER_SAMPLING = "its child has {difference}"
    ROWS_TOO_LATE = "ComfyUI is faster than waiting for {gpu}"
    ROWS_UNREADABLE = "its answer cannot be read ({error})"
    MAY_NOT_REPEAT = "this image may not repeat, because ComfyUI has computed a part of its steps without {gpu}"
    JOB_FAILED = "its job on {gpu} ended: {error}"
    JOB_LOST = "its job on {gpu} has ended with its process"
    JOB_WITHOUT_RESULT = "its job has ended without a result"
    JOB_NOT_BEGUN = "{gpu} had not made its first step by this prompt's turn"
    JOB_TOO_LATE = "ComfyUI was expected to finish it sooner than {gpu}"
    JOB_OVERDUE = "{gpu} took much longer than forecast"
    JOB_TOO_SLOW = "{gpu} is much slower than expected"
    NO_JOB = "it gets no job on {gpu}: {cause}"
    NEEDS_LOCAL_DATA = "its job would need data that only ComfyUI can compute"
    CHILD_FAILS = "the child process has failed repeatedly"

    # These say why a GPU has no job, in a prompt's record or in the tab.
    SWITCH_OFF = "the switch Use my other GPUs is off"
    EARLY_START_OFF = 'the setting "Start queued prompts early" is off'
    THIS_GPU_ONLY = "you chose This GPU only"
    ALL_SHARE_IMAGES = "the GPUs compute each image together"
    WAS_IDLE = "ComfyUI was idle when it was queued"
    WAS_LOADING = "{gpu} was still copying and loading the models"
    WERE_BUSY = "the other GPUs had other prompts to sample"
    FIRST_PROMPT = "it was the first prompt with a sampler"
    NEXT_HAS_NO_JOB = "the next prompt has distorch's loaders, or no sampler that another GPU could run"
    SAME_SAMPLERS = "the queued prompts repeat the running sampler"
    LEFT_OUT = "{gpu} is left out, because {absence}"
    NO_SECOND_GPU = "the cluster has no second GPU that can run the model"
    CHILD_STARTS = "distorch is still starting, which takes about as long as the start of ComfyUI"
    TEXTS_PENDING = "ComfyUI encodes the queued texts before its next sampler"
    BEING_TIMED = "the first steps of this workflow are being timed"
    SOONER_HERE = "ComfyUI is expected to finish the queued prompts sooner itself"

    # These say why a finished prompt has run where it has.
    SAMPLED_AHEAD = "it was sampled ahead"
    PREPARED = "it was prepared as the next image"
    CHOSEN_GPU = "you chose that GPU"
    PARTLY_USED = "{cause} in part, and then differed from its job"
    LEFT_JOB = "it continued on ComfyUI's own model after an error: {error}"
    RESTARTED = "it restarted on ComfyUI's own model after an error: {error}"
    NO_SAMPLING = "no sampler ran, because ComfyUI had the result or did not need it"
    EXPLICIT_LOADER = Obstacle.EXPLICIT_LOADER.value

    # These say why a child or a job has failed. core/workers and core/retries choose them.
    CHILD_CANNOT_START = "the child process cannot start"
    CHILD_LACKS_GPU = "the child process cannot open its GPU"
    CHILD_CRASHES = "the child process crashes"
    CHILD_CRASHES_AT_START = "the child process crashes at its start"
    CHILD_HANGS = "the child process hangs"
    CHILD_HANGS_AT_START = "the child process hangs at its start"
    CHILD_STOPPED = "its child process was stopped"
    CHILD_EXIT_CODE = "exit code {code}"
    CHILD_KILLED = "it was killed, for example for lack of RAM"
    CHILD_SILENT = "it does not answer"
    PACK_CRASHES = "crashes when the child process imports it"  # It follows the pack's name, as does the next.
    PACK_HANGS = "hangs when the child process imports it"
    STALLED = "{gpu} has stopped making progress"
    JOB_CANCELLED = "it was cancelled"
    JOB_NOT_PREPARED = "its job on {gpu} cannot start: {error}"
    JOB_NOT_STORED = "its job on {gpu} cannot be stored: {error}"
    JOB_STALLED = "its job on {gpu} is slower than forecast"
    JOB_LEFT_OUT = "its job on {gpu} ended, because {absence}"
    JOB_LOST_WITH_PC = "its job on {gpu} was lost with its PC"
    JOB_MISPREDICTED = "a job has differed from its prompt"
    RESULT_LOST = "its decoded result was lost on its way"
    GPU_UNUSABLE = "{gpu} cannot use its GPU"
    GPU_EXCLUDED = "{gpu} has failed a check"
    GPU_SILENT = "{gpu} does not answer, or is paused"
    INTERNAL_ERROR = "distorch's scheduler has had an internal error"
    CHECK_NOT_PREPARED = "The check cannot start: {error}"
    CHECK_FAILED = "The check did not finish: {error}"
    CHECK_OVERDUE = "The check did not finish: the GPU did not answer"

    # These are notes in the tab about the consequences of such failures.
    COMFYUI_COMPUTES_QUEUED = "ComfyUI computes a queued prompt itself, because {cause}"
    COMFYUI_DECODES = "ComfyUI decodes an image of {gpu} itself, because {cause}"
    COMFYUI_RUNS_INPUT = "ComfyUI runs {name} for the other GPUs from now on, because {cause}"
    COMFYUI_RUNS_NODE = "ComfyUI runs {name} itself from now on, because {cause}"
    GUEST_LEAVES_NODE = "this PC runs {name} instead of {gpu} from now on, because {cause}"
    GUEST_LEAVES_PACKS = "this PC prepares more of this workflow for {gpu} from now on, because {cause}"
    CHILD_RESTARTS = "distorch will try {gpu} again soon, because {cause}"
    QUEUE_STAYS = "queued prompts are not sampled ahead: {cause}"
    QUEUE_STAYS_IN_PART = "queued prompts are not sampled ahead whole: {cause}"
    JOBS_ENDED_BY_BUG = '{cause}, and has ended its jobs. Press "Save a report" and report a bug'

    # These warn that a choice is not followed, or that an image may differ.
    CHOICE_ABSENT = "you chose {choice}, but {cause}"
    CHOICE_LACKS_FILES = "this GPU cannot compute it alone, because {need}"
    DIFFERS_FROM_CHOICE = "this image may differ from those of {gpu}, because {cause}"
    FOREIGN_ORIGIN = "this image may differ from the saved one, which was made on a GPU outside this household"
    ORIGIN_REFUSED = DIFFERS + ", because {cause}"
    ORIGIN_HAS_AGENT = DIFFERS + ": ComfyUI's own code cannot compute it on {place} now, because {cause}"
    SEVERAL_ORIGINS = DIFFERS + ", whose samplers ran on different GPUs"
    ORIGIN_ABSENT = DIFFERS_FROM + ": {cause}"
    ORIGIN_WAS_FALLBACK = DIFFERS_FROM + " after another GPU had failed"
    ORIGIN_HAS_OTHER_GPUS = DIFFERS_FROM + ": other GPUs are ready now"
    OTHER_SHARES = DIFFERS + ", because the GPUs have divided it differently"
    OTHER_CODE = DIFFERS_FROM + ", because other code has computed it"
    OTHER_PLACE = DIFFERS_FROM + ", because {place} has sampled it"

    # These are notes in the tab, and sentences for ComfyUI's error after a lack of memory.
    COMFYUI_COMPUTES = "ComfyUI computes this prompt itself, because {cause}"
    AGENT_COMPUTES = "distorch's agent computes this prompt, and rounds differently, because {cause}"
    CONTINUED_IN_COMFYUI = "a prompt continued on ComfyUI's own model: {error}"
    RESTARTED_IN_COMFYUI = "a prompt restarted on ComfyUI's own model: {error}"
    RESTARTED_ELSEWHERE = "this GPU ran out of memory, so the prompt restarted on {place}"
    MISSED_BY_CAUSE = "a prompt was sampled again, because of {cause}"
    MISSED_BY_CAUSE_AND_SUSPECT = (
        "a prompt was sampled again, because of {cause}. Perhaps {nodes} counts, draws random numbers or depends on "
        "an earlier prompt"
    )
    MISSED_BY_SUSPECT = (
        "a prompt was sampled again, because it differed from its job on {gpu}: a file was replaced, "
        "or {nodes} counts, draws random numbers or depends on an earlier prompt"
    )
    NO_EARLY_INPUT = "a queued prompt is not sampled ahead: {cause}"
    MAY_HAVE_SIDE_EFFECTS = "must run before a model in ComfyUI, and may have side effects"  # It follows a node's name.
    MAY_BE_LISTED = "{cause}. To let ComfyUI run it early, add the line {name} to {file} in ComfyUI's user folder"
    SOME_EARLY_INPUTS = "a queued prompt is not sampled ahead whole: {cause}"
    WORKFLOW_RETURNS = "ComfyUI computes the workflow with {files} itself again, because the cluster {cause}."
    SLOWER = "was slower {count} times in a row. It last took {seconds:.1f} s instead of {alone:.1f} s"
    NO_OTHER_ROUTE = "No other GPU can take it now. {advice}"
    CANNOT_RESTART = "This prompt cannot restart, because {cause}. The next one starts on {place}."
    HAS_RESTARTED = "it has restarted once already"
    RUNS_ONLY_HERE = "{node} runs only in ComfyUI"
    WOULD_RUN_TWICE = "{node} would run twice, and may have side effects"
