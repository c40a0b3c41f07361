# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The cluster that this ComfyUI is connected to: what is on it, and deployments.

The lists behind the nodes' menus come from a background thread, so that an
absent cluster delays neither ComfyUI's start nor its /object_info.
"""

from __future__ import annotations

import contextlib
import logging
import re
import threading
import time
import urllib.parse

from . import connection
from .endpoint import state as endpoint_state
from .endpoint import causal_loading, coded_state, exclusion, precision
from .client import PATIENCE_SECONDS, Call, Client
from ..errors import ClusterError

FRESH_SECONDS = 10.0
BUSY_SECONDS = 0.25  # between requests for a deployment that another run is using
FAILED_SECONDS = 5.0  # in which the coordinator replaces a plan that a node could not load
ACQUIRE_SECONDS = 1800.0  # the coordinator may first read a replaced file whole
FIRST_SECONDS = 1.5  # how long a menu waits for its first list
LIST_TIMEOUT = 4.0
PLANNED_MODELS = 8  # models whose forecast is asked for
DEPLOYMENT = " (deployment)"
STREAM_CLIENT = "(stream)"  # owns the deployments of streams
NOTHING = "(no cluster)"
DEMO = "distorch_demo.safetensors"  # built into every agent, which lists it after its first use
ANY = "(any model)"  # what examples name, which cannot know a cluster's files
MODEL_FOLDERS = ("diffusion_models", "checkpoints")  # in the order in which a diffusion model is looked for
FILE_EXTENSIONS = (".safetensors", ".sft", ".gguf")
PART_NAMES = {"diffusion": "diffusion model", "vae": "VAE"}
ROUNDS_TO_ONE = 0.9995  # with three digits
USUAL = {"width": 1024, "height": 1024, "text_tokens": 512, "batch": 1, "in_flight": 2}

log = logging.getLogger("distorch")


class Listing:
    """What menus show."""

    def __init__(self, models=(), deployments=(), problem="", forecasts=None, files=(), problem_code="internal"):
        self.models = [m for m in models if _is_offered(m)]
        # Recorded models are loaded by their files. A stream needs all caches of its deployments.
        self.deployments = [d for d in deployments if not d.get("recorded") and d.get("client") != STREAM_CLIENT]
        self.problem, self.problem_code = problem, problem_code
        self.forecasts = forecasts or {}  # model id to a sentence
        self.files = list(files)  # of all families and folders
        self.at = time.monotonic()

    def file_names(self, folder: str) -> list[str]:
        """Returns the names of the cluster's files in one of ComfyUI's model folders."""
        return [f["name"] for f in self.files if f.get("folder") == folder]

    def model_files(self) -> dict[str, str]:
        """Returns the ids of the diffusion models and checkpoints by name. A hidden checkpoint is checkpoints/NAME."""
        ids = {}
        for folder in MODEL_FOLDERS:
            earlier = dict(ids)
            for f in (f for f in self.files if f.get("folder") == folder):
                if earlier.get(f["name"], f["id"]) == f["id"]:
                    ids[f["name"]] = f["id"]
                elif f["id"] not in earlier.values():
                    ids[f"{folder}/{f['name']}"] = f["id"]
        return ids

    def _name_models(self) -> list[tuple[str, dict]]:
        """Returns each model under each of its names in the menu."""
        files = self.model_files()
        return [(name, m) for m in self.models for name in [n for n in files if files[n] == m["id"]] or [m["name"]]]

    def names(self) -> list[str]:
        found = [d["name"] + DEPLOYMENT for d in self.deployments]
        found += [name for name, m in self._name_models() if not m.get("problem")]
        if self.problem:
            return [NOTHING]  # coordinators recognise an unconnected worker by this menu
        return list(dict.fromkeys([*found, DEMO]))  # a replaced file may be listed beside its successor

    def menu_options(self) -> dict:
        """Returns the options of a menu of models. Coordinators read distorch_problem to connect a worker."""
        return {"tooltip": self.tooltip(), **({"distorch_problem": self.problem_code} if self.problem else {})}

    def tooltip(self) -> str:
        if self.problem:
            return self.problem
        lines = []
        for d in self.deployments:
            f = d.get("forecast") or {}
            speed = f", {seconds(f['step_s'])} per step expected" if f.get("step_s") else ""
            lines.append(f"{d['name']} (deployment): {d.get('state', '')}{speed}")
        for name, m in self._name_models():
            said = m.get("problem") or self.forecasts.get(m["id"]) or ""
            lines.append(
                f"{name}: {m.get('architecture', '')}, {size(m.get('bytes', 0))}" + (f"; {said}" if said else "")
            )
        return "\n".join(lines) or "the cluster has no models: put one into ComfyUI's model folders, or start an agent with --models DIR"


class Cluster:
    """The connected cluster. A changed connection line makes a new client."""

    def __init__(self):
        self._lock = threading.Lock()
        self._client = None
        self._listing = None
        self._refresh = None
        self._informed = {}
        self._checked = {}  # the coordinator's last answer about a file, by folder and menu entry
        self.last = {}  # deployment to a sentence on its last run
        self.last_image = None  # outcome.Image of the last sampling that finished
        self.gpu_names: frozenset[str] = frozenset()  # Of the GPUs other than ComfyUI's own, once they are known.
        self.own_gpu_names: frozenset[str] = frozenset()  # The spellings of ComfyUI's own GPU, likewise.

    def client(self) -> Client:
        found = connection.find()
        with self._lock:
            if self._client is None or self._client.connection != found:
                if self._client is not None:
                    self._client.close()
                self._client, self._listing, self._informed, self._checked = Client(found), None, {}, {}
            return self._client

    def listing(self) -> Listing:
        """The newest list there is; an older one while a new one is fetched."""
        with self._lock:
            known = self._listing
            if known is not None and time.monotonic() - known.at < FRESH_SECONDS:
                return known
            if self._refresh is None or not self._refresh.is_alive():
                self._refresh = threading.Thread(target=self._fetch, name="distorch-lists", daemon=True)
                self._refresh.start()
            refresh = self._refresh
        if known is None:
            refresh.join(FIRST_SECONDS)
        with self._lock:
            return self._listing or Listing(
                problem="the cluster has not answered yet; press R to refresh the list", problem_code="pending"
            )

    def _fetch(self):
        try:
            client = self.client()
            models = _items(client.get("/v1/models", LIST_TIMEOUT), "models")
            deployments = _items(client.get("/v1/deployments", LIST_TIMEOUT), "deployments")
            forecasts = self._listing.forecasts if self._listing else {}
            known = Listing(models, deployments, forecasts=forecasts, files=list_files(client))
        except ClusterError as e:
            known = Listing(problem=str(e), problem_code=e.code or "internal")
        except Exception as e:  # a menu is not worth a traceback at ComfyUI's start
            known = Listing(problem=f"the cluster's lists could not be read: {e}")
        with self._lock:
            self._listing = known
        if not known.problem:
            endpoint_state.machine.report(client)
            known.forecasts = self._forecasts(client, known)

    def _forecasts(self, client, known):
        told = {}
        for m in [m for m in known.models if not m.get("problem")][:PLANNED_MODELS]:
            if m["id"] in known.forecasts:
                told[m["id"]] = known.forecasts[m["id"]]
                continue
            try:
                plan = client.send("POST", "/v1/plan", {"model": m["id"], "workload": USUAL}, LIST_TIMEOUT)
                step = (plan.get("forecast") or {}).get("step_s")
                told[m["id"]] = (
                    f"{seconds(step)} per step expected at 1024x1024"
                    if plan.get("feasible") and step
                    else plan.get("message", "")
                )
            except ClusterError:
                continue
        return told

    def check(self, choice: str, folder: str = "") -> dict:
        """Has the nodes look at a model's files, and returns its id, its version and a revision
        that changes only when a file was replaced.
        Without a folder, the name is that of a diffusion model.
        """
        client = self.client()
        before = self._checked.get((folder, choice), {})
        path = f"/v1/models/{urllib.parse.quote(choice, safe='')}/check" + (f"?folder={folder}" if folder else "")
        try:
            found = client.send("POST", path, {"version": before.get("version", "")})
        except ClusterError as e:
            if before and e.code == "bad_request":  # the name has become ambiguous
                self._checked[folder, choice] = {**before, "id": "", "warning": ""}
            raise
        if found["changed"]:
            log.info("distorch: %s was replaced; the new file is used from now on", choice)
        if found["warning"] and found["warning"] != before.get("warning"):
            log.warning("distorch: %s", found["warning"])
        if before and not found["changed"]:
            found["revision"] = before["revision"]
        else:
            found["revision"] = found["version"]
            with self._lock:
                self._informed.pop(found["id"], None)  # the other model of its pair may be another file now
        self._checked[folder, choice] = found
        return found

    def get_checked_id(self, choice: str, folder: str = "") -> str:
        """Returns the id that the latest check of a name has found, or ""."""
        return self._checked.get((folder, choice), {}).get("id", "")

    def has_checked(self, names) -> bool:
        """Returns whether one of the names has meant a file of the cluster since ComfyUI's start."""
        return any(name in names for _, name in list(self._checked))

    def find_warning(self, choice: str) -> str:
        """Returns what the latest check of a name has warned of, such as copies that differ, or ""."""
        return next((found["warning"] for (_, name), found in list(self._checked.items()) if name == choice and found["warning"]), "")

    def revision(self, choice: str) -> str:
        """A text that changes whenever a menu's entry comes to mean other weights."""
        if choice.endswith(FILE_EXTENSIONS):
            checked = self.check(choice)
            return f"{checked['id']}:{checked['revision']}"
        name, model = self.find(choice)
        if model is not None:
            return model.get("revision") or model["id"]
        found = self.deployment(name)
        spec = found.get("spec") or {}
        return str([found.get("model_id"), found.get("content"), spec.get("model"), spec.get("dtype"), spec.get("loras")])

    def free(self, flags: dict):
        """Asks the cluster to evict the idle models that clients loaded."""
        found = self.client().send("POST", "/v1/free", flags, 60)
        if found.get("freed"):
            log.info("distorch: unloaded %s", ", ".join(found["freed"]))
        if found.get("deferred"):
            log.info("distorch: %s will be unloaded when its run ends", ", ".join(found["deferred"]))
        return found

    def find(self, choice: str) -> tuple[str | None, dict | None]:
        """The deployment's name or the model's list entry that a menu's entry means.
        A name without an extension is a deployment's first, then a model's as the cluster reads it: an id,
        or a node's name for the file. ANY is the first model that can be used.
        """
        is_file = choice.endswith(FILE_EXTENSIONS)
        deployments = [] if is_file else _items(self.client().get("/v1/deployments"), "deployments")
        name = choice.removesuffix(DEPLOYMENT)
        if any(d["name"] == name for d in deployments):
            return name, None
        if choice.endswith(DEPLOYMENT):
            names = ", ".join(d["name"] for d in deployments) or "it has none"
            raise ClusterError(
                f"the cluster has no deployment {name} ({names}); choose one in the loader, or a model", "not_found"
            )
        if choice == ANY:
            sound = [m for m in self._models() if _is_offered(m) and not m.get("problem")]
            if not sound:
                raise ClusterError(
                    "the cluster has no model that can be used: put one into ComfyUI's model folders, or start an agent with --models DIR", "not_found"
                )
            return None, sound[0]
        try:  # the cluster knows every node's name for a file, and why one is not used
            checked = self.check(name)
            which = checked["id"]
            found = next((m for m in self._models() if which in (m["id"], m["name"])), None) or self.model(name)
            if found["id"] != which:  # a namesake in another folder
                raise ClusterError(f"{name} is not a model with a hand-written graph", "bad_request")
        except ClusterError as e:
            if e.code not in ("not_found", "bad_request"):
                raise
            raise ClusterError(f"{e}; choose one in the loader", e.code) from None
        if found.get("architecture") == "lora":
            raise ClusterError(
                f"{name} is a LoRA: choose a model in the loader, and load the LoRA after it", "bad_request"
            )
        return None, {**found, "file": name, "version": checked["version"], "revision": checked["revision"]}

    def _models(self) -> list[dict]:
        return [m for m in _items(self.client().get("/v1/models"), "models") if m.get("architecture") != "lora"]

    def model(self, which: str) -> dict:
        """Everything about a model, by id or name."""
        client = self.client()
        with self._lock:
            known = self._informed.get(which)
        if known is None:
            known = client.get("/v1/models/" + urllib.parse.quote(which, safe=""))
            with self._lock:
                self._informed[known.get("id")] = known  # by id alone: a name may come to mean another file
        return known

    def pair(self, info: dict, entry: dict, wanted: dict) -> tuple[dict, dict | None]:
        """Of two models of which one is used at a time, such as WAN 2.2's for high and low
        noise levels, the first and what Target takes; the model itself and None without a
        second one, or where somebody places it by hand. With state_bits they are deployed separately too,
        so that the model cache can evict one.
        """
        found = info.get("pair")
        if not found or any(map(wanted.get, ("virtual_vram", "allocation", coded_state.FIELD, causal_loading.FIELD))):
            return entry, None
        second = found["second"] == info["id"]
        other = self.model(found["first"] if second else found["second"])
        if second:  # a version is of both models
            return {**other, "version": entry.get("version", "")}, {"with": info, "second": True}
        return entry, {"with": other, "second": False}

    def own_name(self, client_name: str, model: dict) -> str:
        """The deployment that this ComfyUI makes of a model; with the model's folder
        where another one of its name is deployed already.
        """
        bare = _bare(model["name"])
        name = deployment_name(client_name, bare)
        if "/" not in model["name"]:
            return name
        try:
            found = self.deployment(name)
        except ClusterError as e:
            if e.code != "not_found":
                raise
            return name
        there = found.get("spec") or {}
        if there.get("model") in (model["id"], model["name"]) or found.get("replaced"):
            return name
        return deployment_name(client_name, f"{model['name'].rpartition('/')[0]}-{bare}")

    def deployment(self, name: str, call: Call | None = None, wait: str = "") -> dict:
        path = "/v1/deployments/" + urllib.parse.quote(name, safe="")
        return self.client().get(path + (f"?wait={wait}" if wait else ""), 60, PATIENCE_SECONDS, call)


class Target:
    """What a MODEL computes on: a deployment that is there, or one of a model. The coordinator
    chooses the latter at the start of every run. It may have another name than this one's,
    because clients share a loaded model.
    """

    WAIT = "5s"

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        model: dict | None = None,
        wanted: dict | None = None,
        workload: dict | None = None,
        pair: dict | None = None,
    ):
        """pair is the second model of two that are deployed together, and whether this is it;
        name and model are the first one's.
        """
        self.cluster, self.name, self.model = cluster, name, model
        self.wanted, self.workload, self.pair = wanted or {}, workload or {}, pair
        self._lock = threading.Lock()
        self._run = None  # the run for which the deployment was last seen ready
        self._needs = []  # requests of that run that the deployment takes
        self._failed_since = None
        self.part = name  # the deployment of this model, when it is placed
        self.notices: list[str] = []  # about the precision of the deployment, when it is ready
        self.demand_query = ""  # describes the work of a run that is about to begin: see replicas.Routing.query
        self.lora_digests: list[str] | None = None  # of the next hand-written forward
        self.waiting = ""  # why the deployment is not ready, while ready() waits for it

    @property
    def owned(self) -> bool:
        return self.model is not None

    @property
    def placed(self) -> bool:
        return self._run is not None

    @property
    def is_awaited(self) -> bool:
        """Whether a thread is in ready(), so that its forward has not been sent yet."""
        return self._lock.locked()

    @property
    def needed(self) -> dict:
        """The smallest workload that takes all requests of the last run."""
        return grown(*self._needs)

    def forget(self):
        """The deployment went or changed: look again before the next forward."""
        self._run = None

    def ready(self, need: dict, call: Call, run: str = "", wanted: dict | None = None) -> str:
        """The name of the deployment that has the model, once it is ready for a request of a run.
        wanted replaces the loader's settings for this run.
        """
        with self._lock:
            needs = self._needs if self._run == run else []
            if not needs or self.owned and not any(covers(n, need) for n in needs):
                try:
                    placing = exclusion.leaving_out_failed_gpus if self.owned else contextlib.nullcontext
                    with placing(wanted or self.wanted) as spec:
                        self._await(need, needs, call, run, spec)
                finally:
                    self.waiting, self._failed_since = "", None
                self._run, self._needs = run, [*needs, need]
            return self.part

    def _await(self, need, earlier, call, run, wanted):
        """Waits until the deployment is loaded. Asking again keeps this run's turn, and deploys
        the model again if it was removed meanwhile.
        """
        endpoint_state.machine.report(self.cluster.client())
        while True:
            self.notices, status = [], None
            try:
                if self.owned:
                    found = self._acquire(need, earlier, call, run, wanted)
                    self.part = found["second"] if self.pair and self.pair["second"] else found["name"]
                    status = found if not self.pair and found.get("state") == "ready" else None
            except ClusterError as e:
                if e.code != "busy":
                    raise
                self._report("Waiting for another prompt that uses this model to finish", str(e), _describe_time_left(e.details))
            else:
                if self._is_ready(call, status):
                    return
            if call.cancelled.wait(BUSY_SECONDS):
                call.check()

    def _is_ready(self, call, status: dict | None) -> bool:
        """status is the deployment as the coordinator has just described it. Without it, the coordinator is asked."""
        try:
            d = status or self.cluster.deployment(self.part, call, self.WAIT)
        except ClusterError as e:
            if e.code == "not_found" and self.owned:
                return False
            raise
        state, message = d.get("state", ""), d.get("message", "")
        self._failed_since = (self._failed_since or time.monotonic()) if state == "failed" else None
        if state == "infeasible" or self._failed_since and time.monotonic() - self._failed_since >= FAILED_SECONDS:
            details = {"feasible": False} if state == "infeasible" else {}
            if d.get("fault"):
                details["fault"] = d["fault"]
            raise ClusterError(f"deployment {self.part} is {state}: {message or 'the coordinator gives no reason'}", "conflict", details)
        if state == "waiting":
            self._report(describe_wait({**d, "seconds_left": 0}), message, _describe_time_left(d))
        elif state != "ready":
            self._report(describe_wait(d))
        elif d.get("replaced") and not self.owned:
            log.warning("distorch: deployment %s: %s", self.part, message)
        self.notices += precision.slow_notices(d, self.owned)
        return state == "ready"

    def _report(self, reason: str, detail: str = "", time_left: str = ""):
        """Sets the text below the running node. The detail is only logged, and time_left is only shown."""
        before, self.waiting = self.waiting, reason + time_left
        if not before.startswith(reason):
            log.info("distorch: %s", f"{reason} ({detail})" if detail else reason)

    def _spec(self, workload: dict, wanted: dict) -> dict:
        """LoRAs are not part of it: they come with the forwards that use them."""
        other = {"with": self.pair["with"]["id"]} if self.pair else {}
        return {"model": self.model["id"], "workload": workload, **wanted, **other}

    def _build_query(self) -> str:
        """Returns the query of a request for a deployment."""
        if self.lora_digests is None:
            return self.demand_query
        key = "second_loras" if self.pair and self.pair["second"] else "loras"
        return f"{self.demand_query}{'&' if self.demand_query else '?'}{key}={','.join(self.lora_digests)}"

    def _acquire(self, need, earlier, call, run, wanted) -> dict:
        """Returns a deployment of the model that takes the request."""
        in_flight = {"in_flight": self.workload.get("in_flight", 2)}
        others = [*earlier, *([self.workload] if self.workload else [])]
        body = {
            "name": self.name,
            "run": run,
            "version": self.model.get("version", ""),
            "file": self.model.get("file", ""),
            "also": [{**need, **w} for w in others],
        }

        client, body["spec"] = self.cluster.client(), self._spec({**need, **in_flight}, wanted)
        return client.send("POST", "/v1/deployments" + self._build_query(), body, ACQUIRE_SECONDS, call, PATIENCE_SECONDS)


def describe_wait(deployment: dict) -> str:
    """Returns what a deployment waits for, in a user's words, or "" if it is fully ready."""
    state, message, model = deployment.get("state"), str(deployment.get("message") or ""), _describe_model(deployment)
    if state == "loading":
        return describe_loading(deployment)
    if state in ("placing", "evicted"):
        return f"Choosing where to load {model}"
    if state == "waiting":
        return f"Waiting for another prompt to finish, because {model} needs its memory{_describe_time_left(deployment)}"
    if state == "failed":
        return f"Could not load {model}: {message}"
    if nodes := deployment.get("unready_nodes"):
        return f"Running without {', '.join(nodes)} until {model} is loaded there"
    return "" if message == "ready" else message  # a loaded model may have a node that does not answer


def describe_loading(deployment: dict) -> str:
    """Returns a line such as "Loading flux1-dev on den: 3.1 GB of 11.9 GB, about 4 s left"."""
    stages = deployment.get("plan") or []
    nodes = dict.fromkeys(m.get("node", "") for stage in stages for m in stage.get("members") or [stage])
    text = f"Loading {_describe_model(deployment)} on {', '.join(nodes) or 'the cluster'}"
    if deployment.get("loading_detail"):
        return f"{text}: {deployment['loading_detail']}"
    if deployment.get("total_bytes"):
        text += f": {size(deployment.get('loaded_bytes', 0))} of {size(deployment['total_bytes'])}"
    return text + _describe_time_left(deployment)


def _describe_time_left(answer: dict) -> str:
    return f", about {answer['seconds_left']:.0f} s left" if answer.get("seconds_left", 0) >= 1 else ""


def _describe_model(deployment: dict) -> str:
    """Returns the name of a deployment's model. The cluster knows an uploaded file only by its hash."""
    name = (deployment.get("spec") or {}).get("model") or deployment.get("name", "")
    recorded = deployment.get("recorded") or {}
    if any(f.get("uploaded") and f["name"] == name for f in recorded.get("files", ())):
        part = PART_NAMES.get(recorded["part"], recorded["part"].replace("_", " "))
        return f"the uploaded {part} ({deployment['name']})"
    return _bare(name)


def _is_offered(model: dict) -> bool:
    """Returns whether menus offer a listed model. The cluster also lists LoRAs, and models whose files are gone."""
    return model.get("architecture") != "lora" and model.get("holders") != []


def list_files(client: Client) -> list[dict]:
    return _items(client.get("/v1/files", LIST_TIMEOUT), "files")


def covers(have: dict, need: dict) -> bool:
    """Whether a deployment placed for one workload takes another."""
    return all(have.get(k, 0) >= v for k, v in need.items())


def grown(*workloads: dict) -> dict:
    """The smallest workload that takes all of them."""
    out = {}
    for w in workloads:
        for k, v in w.items():
            if isinstance(v, int) and v > out.get(k, 0):
                out[k] = v
    return out


def deployment_name(client_name: str, model_name: str) -> str:
    """A name for what this ComfyUI deploys: its token's name and the model's."""
    return re.sub(r"[^a-z0-9]+", "-", f"{client_name}-{model_name}".lower()).strip("-")[:60].strip("-")


def seconds(v: float) -> str:
    """Formats a duration with three digits, and never with an exponent."""
    for unit, scale, start in (("h", 3600, 7200), ("min", 60, 600), ("s", 1, ROUNDS_TO_ONE)):
        if v >= start:
            return f"{_format_number(v / scale)} {unit}"
    return f"{_format_number(v * 1e3)} ms"


def _format_number(v: float) -> str:
    return f"{v:,.0f}" if v >= 100 else f"{round(v, 4):.3g}"


def size(v: float) -> str:
    """Formats the size of a file or a transfer in decimal units."""
    for unit, scale in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if v >= scale * ROUNDS_TO_ONE:
            return f"{_format_number(v / scale)} {unit}"
    return f"{v:.0f} B"


def memory_size(v: float) -> str:
    """Formats RAM or GPU memory in the binary units that the dashboard and `distorch nodes` use."""
    return f"{v / 2**30:.1f} GiB" if v >= 2**30 else f"{v / 2**20:.0f} MiB"


def _bare(name: str) -> str:
    return re.sub(r"\.(safetensors|sft|gguf)$", "", name.replace("\\", "/").rsplit("/", 1)[-1])


def _items(answer, key: str) -> list[dict]:
    found = answer.get(key) if isinstance(answer, dict) else answer
    if not isinstance(found, list) or not all(isinstance(v, dict) and isinstance(v.get("name"), str) for v in found):
        raise ClusterError(
            f"the cluster's list of {key} has an unknown format; install the same version of distorch and of this node pack",
            "internal",
        )
    return found


def list_named(answer, key: str) -> list:
    """Returns the entries with a name from the coordinator's list of nodes, models or deployments."""
    found = answer.get(key) if isinstance(answer, dict) else answer
    return [v for v in found or [] if isinstance(v, dict) and "name" in v]
