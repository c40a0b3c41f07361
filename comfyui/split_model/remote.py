# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The diffusion model whose forward runs on the cluster.

It has no weights. Every row of a batch is a forward of its own, all of them in
flight together; the thread that samples waits for them and looks for ComfyUI's
interrupt meanwhile.
"""

from __future__ import annotations

import json
import math
import threading
import weakref

import torch

import comfy.model_management
from comfy.patcher_extension import WrapperExecutor

from ..cluster import cluster as clusters
from . import inside, lora, refuse
from .. import wire
from ..cluster.endpoint import precision
from .forwards import runs
from .forwards.runs import Request, Run
from .handwritten import inputs
from ..comfy_internals.host import easycache, speed
from ..cluster.endpoint import uploads
from .forwards import model_calls
from .handwritten.call import HandWrittenCall
from ..comfy_internals.host import entries, provenance
from ..cluster.client import digest
from ..errors import ClusterError

REMEMBERED = 16  # conditionings of which the digest is kept
BODY_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
# What models take of a coordinator that does not say it; anything else is refused by name.
TENSORS = ("context", "y", "guidance", "attention_mask")
WITHOUT_GUIDANCE = "without_guidance"
PADDING = "context_padding"  # rows of the text that are padding, of models that look at them
TOKEN_STEP = 64  # text lengths above it are rounded up, so that the next text needs no other plan
PIXEL_STEP = 16

not_compiled = getattr(getattr(torch, "compiler", None), "disable", lambda f: f)


class Interrupts(threading.local):
    """Who looks for ComfyUI's interrupt: the sampler's thread, since the first look
    clears it. A thread that helps it stops when the event is set.
    """

    stop: threading.Event | None = None
    started: threading.Event | None = None  # set when this thread's forward has passed all wrappers


class RemoteModel:
    """Computes the forward of a diffusion model with the cluster's hand-written graph of its family.

    own is ComfyUI's module tree of the model. forms.py diverts its calls here.
    """

    is_causal = False

    def __init__(self, target, info: dict, dtype: torch.dtype, own: torch.nn.Module):
        self.target, self.info, self.dtype, self.own = target, info, dtype, own
        self.step_inputs: list[str] = info.get("step_inputs") or []  # conditions or transformer_options
        self.differences: list[str] = []  # parts of the file that ComfyUI's model has and the graph lacks
        self.watch = inside.Watch(own)
        # The methods that ComfyUI calls once for each text, and that are part of the cluster's graph.
        self.preparers = [n for n in entries.list_public_methods(type(own)) if n != "forward" and self.substitute(n)]
        self.code = provenance.CodeWatch(self.watch.classes, self.preparers)
        self.run: Run | None = None
        self.interrupts, self.digests = Interrupts(), lora.Digests()
        self._conditionings, self._lock = [], threading.Lock()

    def describe(self, model, keys: dict, shapes: dict, scale: tuple[int, int]):
        """Sets what BaseModel and its LoRA loader read: keys are ComfyUI's names of the
        weights to the checkpoint's, shapes those of ComfyUI's; scale is pixels per latent in
        a picture's side and in time.
        """
        self.owner, self.names, self.shapes, self.scale = weakref.ref(model), keys, shapes, scale

    def substitute(self, name: str):
        """Returns the function that replaces a method of ComfyUI's model, or None if the graph has no equivalent."""
        if name in (self.info.get("prepares") or ()) or (
            name == inputs.PREPARE_TEXT and self.info.get("connected_text_width")
        ):
            return self._defer_preparation
        return {"forward": self.forward, "preprocess_conds": self.preprocess_conds}.get(name)

    def _defer_preparation(self, text, *args, **kwargs):
        """Returns a text unchanged, because the cluster's graph prepares it."""
        if self.run is not None:
            self.run.raw_texts.append(text.clone())  # a node may change it in place
        return text

    def _find_edited_text(self, text) -> list[str]:
        """Names a node's change of the text. The cluster would apply it before the preparation instead of after."""
        raw = self.run.raw_texts if self.run is not None else []
        if not raw or not torch.is_tensor(text):
            return []
        is_raw = all(any(same_tensors({0: row}, {0: known.to(row)}) for t in raw for known in t) for row in text)
        return [] if is_raw else ["a node that changes the prepared text"]

    def forward(self, x=None, timestep=None, context=None, control=None, transformer_options=None, **conditions):
        latents, times = several(x), several(timestep)
        if not all(torch.is_tensor(t) for t in latents + times):
            name = self.info.get("architecture") or "diffusion"
            raise refuse.refusal(
                [f"a call that does not come from a sampler (this is a {name} model, and the node expects another architecture)"]
            )
        options = transformer_options or {}
        patcher = find_patcher(self.owner())
        found = refuse.in_options(options, self.step_inputs) + (refuse.in_patcher(patcher) if patcher is not None else [])
        found += inside.shorten(self.code.find_replaced())
        found += self._find_edited_text(conditions.get("txt_states", context))
        refuse.check(found + inside.named(self.watch.changes()) + (["ControlNet"] if control is not None else []))
        return self._call(x, timestep, context, options, conditions)

    def _call(self, x, timestep, context, options, conditions):
        """Computes a checked call inside EasyCache's wrappers."""
        wrappers = easycache.wrappers(options) if easycache.runs_wrappers(self.own) else []
        executor = WrapperExecutor.new_class_executor(self._send, self.own, wrappers)
        return executor.execute(x, timestep, context, options, **conditions)

    def _send(self, x, timestep, context, options, /, **conditions):
        """Computes a batch on the cluster."""
        if self.interrupts.started is not None:
            self.interrupts.started.set()
        if context is not None:
            conditions["context"] = context
        latents, patcher = several(x), find_patcher(self.owner())
        rows = self._rows(latents, several(timestep), conditions, options)
        loras = [(self.digests.of(r), r) for r in (patcher.loras if patcher is not None else ())]
        run = self.run
        if run is None or run.crowded:  # called by something that samples on its own
            run = self.run = Run()
        run.choices = speed.choices(options, self.watch.compiled)
        run.wanted = precision.with_choices(self.target.wanted, options)
        parts = [torch.cat(p).to(latents[0].device) for p in zip(*self._gather(rows, loras, run))]
        return parts if len(parts) > 1 else parts[0]

    def preprocess_conds(self, context, ref_latents=None, **options):
        """ComfyUI has some models work on text and references once for a run, and gives them
        what comes of it with every step. The cluster does that itself: they stay as they are,
        the references as cells, one after another. unprocessed is the inverse.
        """
        self._defer_preparation(context)
        if not ref_latents:
            return context, None
        n = max(t.shape[0] for t in (context, *ref_latents))
        cells = [t.flatten(2).transpose(1, 2) for t in ref_latents]
        return context, torch.cat([t if t.shape[0] == n else t[:1].expand(n, -1, -1) for t in cells], 1)

    def _rows(self, latents, times, conditions, options) -> list["Row"]:
        """The batch as single forwards."""
        n = latents[0].shape[0]
        step, whole = self._step(conditions, options)
        for k, t in enumerate(times):
            step[numbered("timestep", k)] = t.to("cpu", torch.float32)
        for k, t in enumerate(latents):
            step[numbered("x", k)] = t.to("cpu", t.dtype if t.dtype in BODY_DTYPES else torch.float32)
        tensors, dims = self._inputs(conditions)
        lists = {k for k, v in conditions.items() if isinstance(v, (list, tuple))}  # numbers for all rows
        apart = any(v.get("name") == PADDING for v in self.info.get("inputs") or [])
        conds, names = options.get("cond_or_uncond") or [0], options.get("uuids") or []
        per = max(1, n // len(conds))
        rows = []
        for i in range(n):
            chunk = min(i // per, len(conds) - 1)
            rows.append(
                Row(
                    {**whole, **{k: t[i : i + 1] if t.shape[0] == n else t[:1] for k, t in step.items()}},
                    unpadded(
                        {
                            k: t if k in lists else t[i : i + 1] if t.shape[0] == n else t[:1]
                            for k, t in tensors.items()
                        },
                        apart,
                    ),
                    dims,
                    conds[chunk],
                    names[chunk] if chunk < len(names) else chunk,
                    i - chunk * per,
                )
            )
        return rows

    def _step(self, conditions, options) -> tuple[dict, dict]:
        """What the model takes with every step beside x and timestep, out of the conditions and
        transformer_options: tensors with a row for each picture, and those for all of them.
        """
        rows, whole = {}, {}
        for name in self.step_inputs:
            value = conditions.pop(name, None)
            if torch.is_tensor(value):
                rows[name] = plain(value)
            else:
                whole.update(flat(name, options.get(name) if value is None else value))
        return rows, whole

    def _inputs(self, conditions) -> tuple[dict, dict]:
        """Tensors by the endpoint's names, and the dimensions that no shape tells."""
        tensors, dims, unknown = {}, {}, []
        conditions = inputs.rename_connected_text(unprocessed(conditions))
        takes = inputs.declared(self.info)
        unread = list(self.info.get("unread") or ())
        if self.info.get("references_asked") and conditions.get("ref_latents_method") is None:
            unread.append("ref_latents")
        for name, value in conditions.items():
            if value is None or name in unread:
                continue
            if name == "ref_latents":
                tensors.update((f"ref_latents.{i}", t.detach().to("cpu")) for i, t in enumerate(value))
            elif name == "ref_latent" and "ref_latents.0" in takes:  # of models that take one
                tensors["ref_latents.0"] = value.detach().to("cpu")
            elif name == "attention_mask" and (PADDING in takes or self.info.get("unpadded")) and tells_padding(value):
                tensors[name] = value.detach().to("cpu")  # for unpadded
            elif name == "ref_latents_method":
                dims.update(inputs.method_dims(self.info, value))
            elif name == "image_slots":
                dims.update(behind(value, conditions.get("context"), conditions.get("ref_latents")))
            elif name == "guidance" and takes and name not in takes:
                continue  # ComfyUI passes it to models without a guidance layer too
            elif torch.is_tensor(value) and name in (takes or TENSORS):
                tensors[name] = value.detach().to("cpu")
            elif isinstance(value, (list, tuple)) and name in takes and all(isinstance(v, (int, float)) for v in value):
                tensors[name] = torch.tensor([float(v) for v in value])
            else:
                unknown.append(f"the input {name}")
        refuse.check(unknown)
        tensors.update(inputs.missing_pooled(self.info, tensors))
        if "guidance" in takes and "guidance" not in tensors:
            dims[WITHOUT_GUIDANCE] = 1  # FluxDisableGuidance: the model leaves its embedding out
        return tensors, dims

    def need(self, row: "Row", least: dict) -> dict:
        """The workload that a deployment must be placed for, for this forward."""
        side, time_ = self.scale
        shape = row.x.shape
        words = {"height": up(shape[-2] * side, PIXEL_STEP), "width": up(shape[-1] * side, PIXEL_STEP), "batch": 1}
        if len(shape) == 5 and (self.info.get("latent") or {}).get("frames") != 1:  # 1: of pictures
            words["frames"] = (shape[2] - 1) * time_ + 1
        for name, t in row.conditions.items():
            if name == "context":
                words["text_tokens"] = tokens(t.shape[1])
            elif name == PADDING:
                words["text_padding"] = tokens(t.shape[1])
            elif name in ("attention_mask", "guiding_frame_index", "reference_latent", "camera_conditions"):
                words[name] = 1
            elif name.startswith("ref_latents."):
                i = name.partition(".")[2]
                words[f"ref{i}_height"], words[f"ref{i}_width"] = (
                    up(t.shape[-2] * side, PIXEL_STEP),
                    up(t.shape[-1] * side, PIXEL_STEP),
                )
        said = inputs.declared(self.info)
        for name in row.step.keys() & said.keys() - {"x", "timestep"}:
            v = said[name]
            words.update({w: n * u for n, w, u in zip(row.step[name].shape, v.get("words", []), v.get("units", [])) if w})
        for name in row.conditions.keys() & said.keys():  # which tell some words of their own
            v = said[name]
            for n, w, u in zip(row.conditions[name].shape, v.get("words", []), v.get("units", [])):
                if w:
                    words.setdefault(w, n * u)
        return clusters.grown(words, least)

    def _gather(self, rows, loras, run) -> list[list[torch.Tensor]]:
        """Runs the forwards together."""
        if scheduler := model_calls.find_scheduler(self):
            return scheduler(HandWrittenCall(self, rows, loras, run))
        return runs.gather(*self.start(rows, loras, run), self.interrupts.stop)

    def start(self, rows, loras, run) -> tuple[list["Forward"], list]:
        """Sends the forwards. Returns them and their futures."""
        client = self.target.cluster.client()
        forwards = [Forward(self, client, row, loras, run) for row in rows]
        return forwards, [client.threads.submit(f.run) for f in forwards]

    def wait(self, forwards: list, futures: list, stop: threading.Event | None) -> list[list[torch.Tensor]]:
        """Returns the outputs of the forwards that start has sent."""
        return runs.gather(forwards, futures, stop)

    def conditioning(self, row: "Row") -> tuple[str, dict]:
        """Digest of a row's conditioning. ComfyUI makes these tensors anew for each step
        from the same content, so they are compared before they are hashed.
        """
        with self._lock:
            for known, value in self._conditionings:
                if same_tensors(known, row.conditions):
                    return value, known
        held = {k: t.clone() for k, t in row.conditions.items()}
        value = digest(wire.pack(held))
        with self._lock:
            self._conditionings.append((held, value))
            del self._conditionings[:-REMEMBERED]
        return value, held


class Row:
    """One forward's inputs, on the CPU: what comes with every step and what stays the same."""

    def __init__(self, step, conditions, dims, cond, condition, index):
        self.step, self.conditions, self.dims = step, conditions, dims
        self.cond, self.condition, self.index = cond, condition, index

    @property
    def x(self) -> torch.Tensor:
        return self.step["x"]

    def parts(self, out: torch.Tensor) -> list[torch.Tensor] | None:
        """An answer as the latents that were sent; None where it is none of them."""
        latents = [t for k, t in self.step.items() if k == "x" or k.startswith("x.")]
        if out.dtype != self.x.dtype:
            return None
        if out.dim() == self.x.dim() and out.shape[0] == 1 and out.shape[2:] == self.x.shape[2:] and len(latents) == 1:
            return [out]
        if out.shape[:2] != (1, 1) or out.numel() != sum(t.numel() for t in latents):
            return None
        return [p.reshape(t.shape) for p, t in zip(out.reshape(-1).split([t.numel() for t in latents]), latents)]


class Forward(Request):
    """One forward of a hand-written graph on its way."""

    def __init__(self, model: RemoteModel, client, row: Row, loras, run: Run):
        super().__init__(model.target, client, run, run.place(row.cond, row.condition, row.index))
        self.model, self.row, self.loras = model, row, loras
        self.conditioning = ""  # its digest

    def _prepare(self) -> str:
        for d, r in self.loras:  # first, so that the model loads with them
            uploads.send_lora(self.client, d, r.to_file, self.call)
        self.target.lora_digests = list(dict.fromkeys(d for d, _ in self.loras))
        self.target.demand_query = "" if self.of.forwards else self.of.routing.query(self.target)
        name = self.target.ready(self.model.need(self.row, self.of.least), self.call, self.of.id, self.of.wanted)
        self.of.notify(self.target.notices)
        self.conditioning, held = self.model.conditioning(self.row) if self.row.conditions else ("", {})
        if self.conditioning:
            self.client.blob(self.conditioning, lambda: wire.pack(held), self.call)
        return name

    def _recover(self, e: ClusterError) -> bool:
        if e.code == "missing_blobs" and not e.details.get("missing"):
            self.client.forget_blobs([self.conditioning, *(d for d, _ in self.loras)])
        elif e.details.get("workload") and self.target.owned:  # more than the latent's shape tells
            self.of.least = clusters.grown(self.of.least, e.details["workload"])
            self.target.forget()
            return True
        return super()._recover(e)

    def _ask(self, name: str) -> list[torch.Tensor]:
        metadata = {"conditioning": self.conditioning} if self.conditioning else {}
        if self.loras:
            metadata["loras"] = json.dumps([{"digest": d, "strength": r.strength} for d, r in self.loras])
        if self.row.dims:
            metadata["dims"] = json.dumps(self.row.dims)
        return self._post(f"/v1/deployments/{name}/forward", self.row.step, metadata)

    def _read(self, tensors: dict) -> list[torch.Tensor]:
        out = tensors.get("out")
        parts = None if out is None else self.row.parts(out)
        if parts is None:
            raise ClusterError(
                f"the answer's out is {None if out is None else (list(out.shape), out.dtype)} for x {list(self.row.x.shape)}",
                "internal",
            )
        return parts


def find_patcher(model):
    """Returns the patcher whose patches a BaseModel has now: the sampling one, the loaded one, or None."""
    if getattr(model, "current_patcher", None) is not None:
        return model.current_patcher
    return next((p for p in comfy.model_management.loaded_models() if p is not None and p.model is model), None)


def is_patched(patcher, *names: str) -> bool:
    """Returns whether a node pack has replaced one of these methods of a patcher's BaseModel, in any way."""
    model = patcher.model
    return any(
        name in patcher.object_patches
        or entries.is_replaced(model, name)
        or provenance.is_foreign(getattr(type(model), name, None))
        for name in names
    )


def several(value) -> list:
    """Latents that are sampled together come in a list, and so do times of each."""
    return list(value) if isinstance(value, (list, tuple)) and value else [value]


def numbered(name: str, k: int) -> str:
    return f"{name}.{k}" if k else name


def plain(t: torch.Tensor) -> torch.Tensor:
    return t.detach().to("cpu", t.dtype if t.dtype in BODY_DTYPES else torch.float32)


def flat(name: str, value) -> dict:
    """Tensors, numbers, and what lies in lists or under keys, by name and a dot."""
    if value is None:
        return {}
    if torch.is_tensor(value):
        return {name: plain(value)}
    if isinstance(value, dict):
        return {k: t for key, v in value.items() for k, t in flat(f"{name}.{key}", v).items()}
    if isinstance(value, (list, tuple, set, frozenset, range)):
        values = sorted(value) if isinstance(value, (set, frozenset)) else list(value)
        if not all(isinstance(v, (int, float)) for v in values):
            return {k: t for i, v in enumerate(values) for k, t in flat(f"{name}.{i}", v).items()}
        return {name: torch.tensor(values, dtype=torch.float32)}
    if isinstance(value, (int, float)):
        return {name: torch.tensor([value], dtype=torch.float32)}
    raise refuse.refusal([f"the input {name}"])


def unprocessed(conditions: dict) -> dict:
    """The text and the references that preprocess_conds was given."""
    given = dict(conditions)
    text, refs, shapes = (given.pop(name, None) for name in ("txt_states", "ref_states", "ref_shapes"))
    if text is not None:
        given["context"] = text
    if refs is not None:
        parts = refs.split([h * w for h, w in shapes], 1)
        given["ref_latents"] = [t.transpose(1, 2).unflatten(2, tuple(s)) for t, s in zip(parts, shapes)]
    return given


def tells_padding(mask) -> bool:
    """Whether it is a mask [B,tokens] of whole numbers, 0 for padding."""
    return torch.is_tensor(mask) and mask.dim() == 2 and not mask.is_floating_point()


def unpadded(conditions: dict, apart: bool) -> dict:
    """One forward's conditions with the text's padding left out, or in an input of its
    own where the model looks at it apart.
    """
    mask = conditions.get("attention_mask")
    if not tells_padding(mask):
        return conditions
    real, text = mask[0] != 0, conditions["context"]
    rest = {k: t for k, t in conditions.items() if k != "attention_mask"}
    if real.all() or not real.any():
        return rest
    return {**rest, "context": text[:, real], **({PADDING: text[:, ~real]} if apart else {})}


def same_tensors(a: dict, b: dict) -> bool:
    return a.keys() == b.keys() and all(
        a[k].dtype == b[k].dtype and a[k].shape == b[k].shape and torch.equal(words(a[k]), words(b[k])) for k in a
    )


def words(t: torch.Tensor) -> torch.Tensor:
    """The bytes of a tensor in as wide integers as its size allows, which compare fastest."""
    raw = t.contiguous().reshape(-1).view(torch.uint8)
    return raw.view(torch.int64) if raw.numel() % 8 == 0 and raw.storage_offset() % 8 == 0 else raw


def behind(slots, context: torch.Tensor, references) -> dict:
    """How many rows of the text stand behind each reference, from the rows that they stand before."""
    rows, least, words = context.shape[1], 0, {}
    for i, slot in enumerate(slots[: len(references or [])]):
        if not least <= slot <= rows:
            raise refuse.refusal([f"reference {i + 1} before row {slot} of the text (supported: {least} to {rows})"])
        words[f"ref{i}_text_behind"] = rows - slot
        least = slot
    return words


def tokens(n: int) -> int:
    return up(n, TOKEN_STEP) if n > TOKEN_STEP else n


def up(n: int, step: int) -> int:
    return math.ceil(n / step) * step
