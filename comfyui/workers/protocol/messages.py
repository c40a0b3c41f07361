# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The JSON objects that ComfyUI and a child exchange. The field "type" tells them apart."""

from __future__ import annotations

from typing import Any, Literal, TypedDict

from ...prompts.graph import Prompt
from .shared_memory import Address

RANDOM_FUNCTIONS = ("rand", "randn")  # These are functions of torch.


# ComfyUI sends the following messages.


class Device(TypedDict):
    """A device as its agent lists it."""

    name: str  # Such as "cuda:1".
    kind: str  # One of gpu_choice.GPU_KINDS for a GPU.
    model: str
    uuid: str  # It is empty if the device has none.


class Setup(TypedDict):
    """The first message, which alone has no type."""

    argv: list[str]
    flags: dict[str, Any]
    path: list[str]
    model_folders: dict[str, list[list[str]]]  # By kind: the paths, and the extensions.
    folders: dict[str, str]  # For input, output and user files.
    packs: dict[str, str]  # The path of each, in ComfyUI's order.
    trusted: list[str]  # The packs that it imports even if its confinement has gaps.
    secret_files: list[str]
    own_pack: str
    lowers_integrity: bool
    package: str  # The module name of any top-level folder of the pack, for relative imports.
    scratch: str
    environment: dict[str, str]  # ComfyUI's variables at the start of a child in its PC. A guest has none.
    kernel_cache: str  # It is set for a child in ComfyUI's PC, in which Triton and Inductor may start compilers.
    owns_gpu: bool  # Otherwise it prepares a guest's data, on the CPU.
    gpu: Device | None  # The worker opens this GPU. It is None for a process that computes on the CPU.
    comfyuis_gpu: str  # See gpu_choice.identify. A child must not open that GPU. It is empty for a guest.
    comfyuis_kind: str  # The kind of device of the ComfyUI that sends the jobs. Only a worker has it.
    fast: list[str] | None  # The values of --fast, if they are not those of argv.


class GuestSetup(Setup):
    """A guest builds it from its own PC's ComfyUI."""

    owners_folders: list[str]  # For the owner's input, output and user files.
    owners_models: dict[str, list[str]]  # The owner's model folders, by kind.
    allows_all_nodes: bool  # Its owner allows the nodes of all installed packs.
    senders_flags: dict[str, bool]  # The precision flags of its Hello, including those that this PC cannot take.


class Input(TypedDict):
    """Its payload has the outputs of a node, for the next job."""

    type: Literal["input"]
    digest: str


class JobRequest(TypedDict):
    type: Literal["job"]
    id: int
    epoch: str  # The child drops its cache when this changes.
    prompt: Prompt
    original: Prompt  # The user's prompt, which the nodes see.
    targets: list[str]
    extra_data: dict[str, Any]
    inputs: list[str]  # The digests of its Inputs, including those that the child has kept from its last job.
    sampled: list[str]  # The nodes whose outputs must not stay in the child's cache.
    final: list[str]  # The nodes whose outputs the job does not need.
    saving: list[str]  # The nodes that may save into the scratch folder.
    unexpandable: list[str]
    serves_rows: bool  # It computes rows of ComfyUI's steps instead of its sampling. See shared_forward/step_server.py.
    warms_up: bool  # It first makes a forward of its own, because its model is not loaded.
    tries_steps: bool  # It sends the first steps of each node's first sampling. See calls/first_steps.py.
    source_files: dict[str, str]  # The digests of the sender's ComfyUI, for a guest with another version.
    checked_code: str  # KernelsChecked.code of its GPU's stored pass. A child with other code first checks that GPU.
    adoptable: list[str] | None  # It sends the results of the costly ones. With None, it observes no node.
    exported: dict[str, list[int]]  # If adoptable is set: the nodes and sockets that nodes outside the job receive.
    skipped_loaders: list[str]  # Those among adoptable that ComfyUI must not run. See job_data/sole_copies.py.
    gpu_model: str  # That of ComfyUI's GPU, if adoptable is set. See memory.identify_gpu_model.
    torch_settings: dict[str, str]  # Those of ComfyUI's process between nodes. They apply if adoptable is set.
    replaced_code: dict[str, str]  # The digests of the functions that packs have replaced in ComfyUI. See UnusedCode.
    returned: dict[str, list[int]]  # The nodes and sockets whose outputs it sends at its end. See name_outputs.
    direct_children: int  # So many share ComfyUI's limit for pinned RAM with it.
    copy_growth_bytes: int | None  # See workers/job_data/weight_copies.py.


def name_outputs(node: str) -> str:
    """Returns the name of the result that has a returned node's outputs."""
    return f"outputs {node}"


class Hello(TypedDict):
    """A guest gets it instead of a Setup. guest.py has the rules for this message and the next."""

    type: Literal["hello"]
    kind: str  # Of ComfyUI's device.
    flags: list[str]  # The precision flags that are set.
    fast: list[str]


class GuestFile(TypedDict):
    digest: str  # It identifies the file's content, or has one of the prefixes in guest.py.
    identity: str  # It stands for the sender's file in the keys of nodes.
    folders: list[str]  # The kinds of model folders in which a node finds it.


class GuestJob(TypedDict):
    """A guest gets it instead of a JobRequest, whose fields of the same names it has."""

    type: Literal["job"]
    id: int
    epoch: str
    prompt: Prompt
    targets: list[str]
    inputs: list[str]
    sampled: list[str]
    final: list[str]
    returned: dict[str, list[int]]
    serves_rows: bool
    warms_up: bool
    tries_steps: bool
    source_files: dict[str, str]
    checked_code: str
    adoptable: list[str] | None
    exported: dict[str, list[int]]
    skipped_loaders: list[str]
    torch_settings: dict[str, str]
    replaced_code: dict[str, str]
    files: dict[str, GuestFile]  # By the names in its nodes.
    embeddings: dict[str, GuestFile]  # By the names in its texts.
    defaults: dict[str, dict[str, Any]]  # By node: the sender's values of the inputs that it omits.


class Unload(TypedDict):
    """The child drops its models and its cache after its present job."""

    type: Literal["unload"]


class Cancel(TypedDict):
    type: Literal["cancel"]
    id: int


class Watch(TypedDict):
    """Asks for the Steps of a job, because its prompt is running and shows previews."""

    type: Literal["watch"]
    id: int


class ReplyError(TypedDict):
    text: str


class Reply(TypedDict):
    """Its payload is the numbers of a Draw, or the next rows after a RowsAnswer. A MemoryOffer gets none."""

    type: Literal["reply"]
    call: int
    error: ReplyError | None


ToChild = Input | JobRequest | Unload | Cancel | Watch | Reply


# A child sends the following messages. The field id names a job.


class Importing(TypedDict):
    type: Literal["importing"]
    pack: str  # Empty after the last pack.


class Sources(TypedDict):
    """Identifies the code of a ComfyUI by digests."""

    comfyui: str
    version: str  # Only for messages and the history.
    distorch: str  # It names guest.PROTOCOL_VERSION.
    classes: dict[str, str]  # It maps each class that a guest accepts to its pack's digest, or to "" for ComfyUI's.
    follows_rule: bool  # Otherwise those are only the classes of guest_nodes.txt.
    allows_all_nodes: bool  # Those include the classes of all its packs.


class Heartbeat(TypedDict):
    """A guest sends it regularly, because ComfyUI cannot read the CPU time of a process on another PC.

    Before GuestReady, it is sent only while the guest uses CPU time.
    """

    type: Literal["heartbeat"]


class GuestReady(TypedDict):
    """A guest sends it instead of Ready, which would name its owner's packs and folders."""

    type: Literal["ready"]
    sources: Sources


class Ready(TypedDict):
    type: Literal["ready"]
    ram_bytes: int
    gaps: list[str]
    skipped: list[str]
    failed: dict[str, str]  # By pack: the rest of a sentence about it.
    tracebacks: dict[str, str]  # By pack.


class StartFailed(TypedDict):
    type: Literal["failed"]
    stage: str
    error: str
    traceback: str


class Active(TypedDict):
    """The child has received a job, or begins a node."""

    type: Literal["active"]
    id: int
    passed: list[str]  # Further nodes that have ended or are cached, and that have no result.


class Progress(TypedDict):
    type: Literal["progress"]
    id: int
    node: str
    value: float
    total: float


class Step(TypedDict):
    """Its payload has the latent of a watched sampling's latest step. workers/protocol/previews.py has the format."""

    type: Literal["step"]
    id: int
    node: str


class Draw(TypedDict):
    """Asks for random numbers from ComfyUI's GPU. Its payload is the generator's state, unless it has a seed.

    The Reply has those numbers and the later state, in the format of values.py.
    """

    type: Literal["draw"]
    call: int
    function: str  # One of RANDOM_FUNCTIONS.
    shape: list[int]
    seed: int | None  # It replaces the state of a newly seeded generator on another kind of device.
    dtype: str  # The name of a floating-point type in torch.


class RowsAnswer(TypedDict):
    """Its payload has the outputs for the latest rows of a shared step, or a greeting. It asks for the next rows."""

    type: Literal["rows"]
    id: int
    call: int


class NodeState(TypedDict):
    """An adoptable node has begun, or has ended with a result."""

    type: Literal["node"]
    id: int
    node: str
    result: str  # The name of its result, which an earlier job may have sent. It is empty at the node's start.


class MemoryOffer(TypedDict):
    """Asks ComfyUI to map the shared memory for a large result. A guest cannot send it.

    If the Reply has no error, the child writes the result there, and then sends one ResultPart without a payload.
    """

    type: Literal["memory"]
    id: int
    call: int
    name: str  # Of the result.
    address: Address


class ResultPart(TypedDict):
    """Its payload is the next part of a result, in the format of values.py."""

    type: Literal["part"]
    id: int
    name: str
    size: int  # Of all its parts together, in bytes.
    number: int
    is_last: bool
    is_reusable: bool  # The child may keep this result for later jobs, and then does not send it again.


class Discarded(TypedDict):
    """The job leaves a decoding to ComfyUI."""

    type: Literal["discarded"]
    id: int
    reason: str  # A clause.


class CodeExecuted(TypedDict):
    """It precedes a node's result, also if that is cached. Its payload is a JSON list of functions.Executed."""

    type: Literal["executed"]
    id: int
    node: str


class KernelFault(TypedDict):
    layer: str  # With its type, such as "the decoder's norm in float16".
    error: float | None  # It is the relative L2 error, or None if the result is not finite.


class KernelsChecked(TypedDict):
    """The outcome of child/kernel_check.py. It precedes all results of its job, or follows its End."""

    type: Literal["checked"]
    id: int
    code: str  # It identifies the child's software.
    fault: KernelFault | None


class JobFailure(TypedDict):
    stage: str
    summary: str
    error: str
    traceback: str
    is_private: bool  # See failures.Failure.


class Computed(TypedDict):
    """A guest can take its next job. The rest of this job's results and its End follow."""

    type: Literal["computed"]
    id: int


class End(TypedDict):
    type: Literal["end"]
    id: int
    failure: JobFailure | None
    failed_node: str
    finished: list[str]  # The nodes that had run when it failed.


AboutNode = Active | Progress | Step | NodeState | ResultPart | CodeExecuted
AboutJob = AboutNode | Discarded | Computed | End
FromChild = Importing | Ready | StartFailed | Draw | RowsAnswer | MemoryOffer | KernelsChecked | AboutJob
