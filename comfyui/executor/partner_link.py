# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's messages to and from the partners' workers while one node samples."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Iterator

import comfy.model_management
import torch

from ..node_outputs.calls import surroundings
from ..node_outputs.outputs import pack_files, replaced_code
from ..node_outputs.outputs.tracer import Tracer
from ..node_outputs.variables import labels
from ..node_outputs.variables.usage import Usage
from ..scheduler import events
from ..scheduler.actions import Choice, Decision
from ..scheduler.placement.division import Partner, Team
from ..scheduler.reasons import Reason
from ..scheduler.state import State
from ..scheduler.workers.job import Job
from ..shared_forward import models, steps
from ..shared_forward.row_proofs import RowProof, TriedStep, UnreadVerdict
from ..workers.job_data.preparation import JobData
from ..workers.protocol import payload
from .driver.dispatcher import Dispatcher
from .job_reader import INTERRUPT_SECONDS

log = logging.getLogger("distorch")


class Unusable(Exception):
    """Its text is a clause on why ComfyUI cannot use its partners. See events.SharingEnded for its attributes."""

    def __init__(
        self, clause: str, culprit: Partner | None = None, has_other_model: bool = False, is_stale: bool = False
    ) -> None:
        super().__init__(clause)
        self.culprit = culprit
        self.has_other_model = has_other_model
        self.is_stale = is_stale
        self.written_variable = ""  # Its name, if the cause is that a step has written one.


class PartnerLink:
    """Only ComfyUI's execution thread uses it. Its methods raise Unusable."""

    def __init__(self, dispatcher: Dispatcher, tracer: Tracer, node: str, team: Team, partner: Partner) -> None:
        self.partner = partner
        self._dispatcher = dispatcher
        self._tracer = tracer
        self._node = node
        self._team = team
        self._job: JobData | None = None
        self._identity: models.Identity  # Of ComfyUI's own models.
        self._unsent: bytes | None = None  # The running sampling, until the worker has a job.
        self._has_joined = False  # The worker's greeting for that sampling has matched.
        self._variables: Usage | None = None  # Of its latest answer, if that was observed.

    def offer(self, identity: models.Identity, sampling: bytes) -> None:
        """Begins a sampling. It does not wait."""

        def read_job(state: State) -> Job | None:
            return state.running.partner_jobs.get(self.partner.gpu) if state.running else None

        self._identity = identity
        self._unsent = sampling
        self._has_joined = False
        self._use_job(self._dispatcher.query(read_job))

    def join(self) -> bool:
        """Returns False if the core lets this step begin without the worker."""
        seconds = 0.0
        while not self._has_joined:
            if (answer := self._poll(seconds)) is None:
                if self._ask(None, 0.0).choice is Choice.WAIT:
                    seconds = INTERRUPT_SECONDS
                    continue
                if (answer := self._poll(0.0)) is None:
                    return False
            with self._reading():
                greeting: steps.Greeting = payload.decode(answer)
                self._compare(greeting)
                if greeting["runtime"] != steps.describe_runtime():
                    self.partner = self.partner._replace(is_equal=False)
            self._has_joined = True
        return True

    def send(self, message: steps.Rows | steps.Invitation) -> None:
        assert self._job is not None
        with self._reading():
            self._job.rows.send(payload.encode(message, "the inputs of a step"))
        self.note_progress()  # The worker's silence begins only now.

    def note_progress(self) -> None:
        assert self._job is not None
        self._dispatcher.post(events.JobActive(self._job.job.id))

    def find_job(self) -> bool:
        """Returns whether the worker has a job. It does not wait, and lets the core notice a failed job."""
        self._ask(None, 0.0, timeout=0.0)
        return self._job is not None

    def encode_trial(self, trial: steps.Trial) -> bytes:
        with self._reading():
            return payload.encode(trial, "the trial of a step")

    def enqueue_trial(self, step: TriedStep, trial: bytes, proof: RowProof) -> None:
        """Does not wait. The verdict on the step arrives in proof.unread. The worker must have a job."""
        assert self._job is not None
        self._has_joined = False  # The last verdict takes the place of the greeting.
        with self._reading():
            self._job.rows.send(trial, functools.partial(proof.collect, step, self._job.job.is_guest))
        self.note_progress()

    def predict_last_verdict(self) -> int:
        """Returns PatchTrial.last_answer."""
        return self._job.rows.predict_count() if self._job else 0

    def count_unsent_bytes(self) -> int:
        return self._job.rows.count_unsent_bytes() if self._job else 0

    def read_verdict(self, unread: UnreadVerdict) -> bool:
        """Returns whether a step has passed its trial. An earlier job on any GPU may have sent the verdict."""
        with self._reading():
            verdict: steps.Verdict = payload.decode(unread.body)
            assert verdict["observed"] is not None
            self._compare(verdict)
            self._compare_observed(verdict["observed"], unread.is_from_guest)
            self._variables = verdict["observed"]["variables"]
            return verdict["agrees"] is True

    def receive(self, saved_seconds: float, waited_seconds: float) -> list[torch.Tensor]:
        """Returns the outputs of the worker's answer. The seconds are those of events.RowsMissing, before this call."""
        answer = self.receive_answer(saved_seconds, waited_seconds)
        with self._reading():
            return list(answer["outputs"])

    def has_answered(self, max_seconds: float = 0.0) -> bool:
        return self._poll(max_seconds) is not None

    def receive_answer(self, saved_seconds: float, waited_seconds: float) -> steps.Answer:
        """Is like receive, but returns the whole answer."""
        start = time.perf_counter()
        seconds = 0.0
        while (answer := self._poll(seconds)) is None:
            self.confirm_wait(saved_seconds, waited_seconds + time.perf_counter() - start)
            seconds = INTERRUPT_SECONDS
        with self._reading():
            decoded: steps.Answer = payload.decode(answer)
            self._variables = decoded["observed"] and decoded["observed"]["variables"]
            if decoded["observed"] is not None:
                assert self._job is not None
                self._compare_observed(decoded["observed"], self._job.job.is_guest)
            return decoded

    def list_read_variables(self) -> dict[str, str]:
        """Returns the digests of the variables that the latest answer's step has read. It must have written none.

        A later node could read what a patch has stored, and would find only ComfyUI's rows.
        """
        with self._reading():
            assert self._variables is not None
            for label in (*self._variables["assigned"], *self._variables["filled"]):
                raise self._refuse_write(label)
            return dict(self._variables["read"])

    def confirm_wait(self, saved_seconds: float, waited_seconds: float) -> None:
        """Returns only if the worker is still worth waiting for."""
        decision = self._ask(saved_seconds, waited_seconds)
        if decision.choice is not Choice.WAIT:
            raise Unusable(decision.reason, self.partner)

    def _poll(self, seconds: float) -> bytes | None:
        return self._job.rows.await_answer(seconds) if self._job else None

    def _ask(self, saved_seconds: float | None, waited_seconds: float, timeout: float = INTERRUPT_SECONDS) -> Decision:
        comfy.model_management.throw_exception_if_processing_interrupted()
        question = events.RowsMissing(self._node, self._team, self.partner, saved_seconds, waited_seconds)
        decision = self._dispatcher.decide(question, 0.0 if self._job else timeout)
        self._use_job(decision.job)
        return decision

    def _use_job(self, job: Job | None) -> None:
        """Sends the sampling as soon as there is a job, so that the worker prepares it while ComfyUI does."""
        self._job = self._dispatcher.effects.jobs.get(job.id) if job else None
        if self._job is not None and self._unsent is not None:
            sampling = self._unsent
            self._unsent = None
            with self._reading():
                self._job.rows.send(sampling)
            self.note_progress()

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except Unusable:
            raise
        except Exception as error:  # Another PC may send anything.
            log.debug("distorch: cannot use the answer of %s", self.partner.gpu, exc_info=True)
            raise Unusable(Reason.ROWS_UNREADABLE(error=repr(error)), self.partner) from None

    def _refuse(self, difference: str, has_other_model: bool = False, is_stale: bool = False) -> Unusable:
        return Unusable(Reason.OTHER_SAMPLING(difference=difference), self.partner, has_other_model, is_stale)

    def _refuse_write(self, label: str) -> Unusable:
        error = self._refuse(f"written the variable {labels.show(label)}")
        error.written_variable = labels.show(label)
        return error

    def _compare(self, greeting: steps.Greeting) -> None:
        """The worker must have the same models and code."""
        if difference := models.find_other_model(self._identity, greeting["identity"]):
            raise self._refuse(difference, has_other_model=True)
        if difference := models.find_other_code(self._identity, greeting["identity"]):
            raise self._refuse(difference)

    def _compare_observed(self, observed: steps.Observed, is_guest: bool) -> None:
        """The identity covers only the code of the sampling, but a pack may have loaded the model."""
        for label, cause in replaced_code.explain_differences(self._tracer.code.describe(), observed["code"]).items():
            is_unused = replaced_code.is_function(label) and label in observed["unused_code"]
            if not is_unused and label not in surroundings.CALLERS:  # Those run before the sampling is sent.
                # Only an earlier job may have used a function.
                raise self._refuse(f"used {cause}", is_stale=replaced_code.is_function(label))
        if found := pack_files.find_mismatch(observed["files"], labels.list_installed_packs()):
            raise self._refuse(f"looked for {found.describe(self.partner.gpu)}", is_stale=True)
        used = observed["variables"]
        if used["changed"]:
            raise self._refuse_write(used["changed"])
        if label := self._tracer.variables.find_difference(used, None, is_guest):
            raise self._refuse(f"another value of the variable {labels.show(label)}")


class Partners:
    """The team of one node, for all samplings of that node. Only ComfyUI's execution thread uses it."""

    def __init__(self, dispatcher: Dispatcher, tracer: Tracer, node: str, team: Team) -> None:
        self.dispatcher = dispatcher
        self.planned_team = team
        self.links = [PartnerLink(dispatcher, tracer, node, team, partner) for partner in team.partners]
        self.has_left = False
        self.saved_seconds = 0.0  # ComfyUI would have needed these for the rows that it has sent.
        self.waited_seconds = 0.0  # For those rows.
        self.tried_steps: set[str] = set()  # The digests of the steps whose trials the partner has received.
        self._node = node

    @property
    def team(self) -> Team:
        """A partner's greeting may have shown that it is not equal."""
        return self.planned_team._replace(partners=tuple(link.partner for link in self.links))

    def begin(self) -> None:
        """Starts the workers' jobs if they have none, and the time for which a first step waits for them."""
        self.dispatcher.post(events.SharingBegan(self._node, self.planned_team))

    def end(self, event: events.SharingEnded) -> None:
        """Dismisses the partners once."""
        if not self.has_left:
            self.has_left = True
            self.dispatcher.post(event)

    def dismiss(self, cause: Unusable) -> None:
        self.end(events.SharingEnded(self.team, str(cause), cause.culprit, cause.has_other_model, cause.is_stale))

    def offer(self, identity: models.Identity, sampling: bytes) -> None:
        self.begin()
        try:
            for link in self.links:
                link.offer(identity, sampling)
        except Unusable as error:
            self.dismiss(error)
