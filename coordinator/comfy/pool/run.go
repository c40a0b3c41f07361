// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"time"
	"uuid"

	"github.com/distorch/distorch/coordinator/comfy"
)

const (
	submitTimeout = 2 * time.Minute // a worker that loads a model answers late
	// quietPolls is the number of poll intervals without a frame after which a run checks for its prompt.
	quietPolls = 5
	// maxAbsences is the number of consecutive failed checks after which the prompt counts as lost.
	maxAbsences = 2
)

// run is one prompt on one worker. Only the goroutine of Run uses it.
type run struct {
	*lease
	api   api
	sink  comfy.Sink
	alias aliases
	mode  replaceMode

	journal      comfy.Journal // nil: the run cannot be adopted
	isAccepted   bool          // the worker is known to have had the prompt
	isAdopted    bool          // an earlier pool submitted it, so frames were missed
	isConcluding bool          // frames come from the worker's history
	isAnswered   bool          // the worker's answer to the submission has arrived
	outputError  error         // why an executed frame could not be parsed, or nil

	skipped *comfy.PromptError // why the worker has not accepted one of the outputs, or nil

	hasCompany  bool            // the worker's queue has held another prompt during this one
	continued   string          // id of the submitted prompt, once a node has queued the present one; see continuation.go
	knowsCached bool            // "execution_cached" of the present prompt has arrived
	hasOutput   map[string]bool // nodes that were delivered by this prompt or by one that it continues

	cached    map[string]bool        // nodes that the worker did not run again
	delivered map[string]bool        // nodes whose outputs went to the sink
	fetched   map[string]file        // the stored results, by their paths on the worker
	announced map[file]announcedFile // the results that messages of node packs have named, by the worker's names
	began     time.Time              // of the prompt, by the worker's clock; zero if unknown
	started   bool
	reached   position
	isRetry   bool // the client has already received the start of an earlier attempt
	quiet     int  // polls without a frame
	absent    int  // times in a row that the worker did not know the prompt

	placement placement // of the bound files on the worker
	isRenamed bool      // file names in the submitted graph differ from those in the client's prompt

	sent     graph         // the graph that was submitted to the worker; empty in an adopted run
	postedIn int           // the session of the worker's connection at that time
	placed   []placedInput // the input files of the submitted graph
	stale    []string      // nodes whose output was not delivered; see errStaleOutput
	rerun    []string      // nodes that must not come from the worker's cache; nil in the first run
	holds    []func()      // release the results for eviction

	collected   []file        // the results that the last collected output names
	undelivered map[file]bool // results that this run has retained, and that no delivered output names
}

var (
	// errRefused ends an attempt that the cluster cannot run, if the worker has the model itself.
	errRefused = errors.New("a node rejects the cluster's model, or the model does not fit there; the worker loads its own copy")
	// errUnplaced ends an attempt whose placement settings the cluster cannot satisfy.
	errUnplaced = errors.New("the cluster cannot place the model as the client's loader says; it is placed automatically")
)

// errDone ends a run that has succeeded.
var errDone = errors.New("executed")

func newRun(l *lease, sink comfy.Sink) *run {
	journal, _ := sink.(comfy.Journal)
	return &run{
		lease: l, api: l.worker.api, sink: sink, journal: journal,
		cached: map[string]bool{}, delivered: map[string]bool{}, hasOutput: map[string]bool{}, fetched: map[string]file{},
		undelivered: map[file]bool{}, announced: map[file]announcedFile{},
	}
}

// Run implements comfy.Lease.
func (l *lease) Run(ctx context.Context, sink comfy.Sink) error {
	if l.isInterrupted() {
		return comfy.ErrInterrupted
	}
	r := newRun(l, sink)
	return r.complete(ctx, r.attempt(ctx, replaceWithPlacement))
}

// complete takes the result of a first attempt. It retries with fewer loaders replaced where that can help,
// and runs the nodes with stale outputs again.
func (r *run) complete(ctx context.Context, err error) error {
	defer r.releaseResults()
	retry := func(mode replaceMode) error {
		r.worker.log.Info("retrying a prompt", "prompt_id", r.prompt.ID, "reason", err)
		r.cached, r.stale, r.started, r.isRetry, r.isAdopted, r.isConcluding = map[string]bool{}, nil, false, true, false, false
		r.withdrawContinuations(ctx)
		r.hasCompany, r.continued, r.delivered = false, "", maps.Clone(r.hasOutput)
		return r.attempt(ctx, mode)
	}
	for _, mode := range []replaceMode{replaceWithoutPlacement, replaceNothing} {
		if mode > r.mode && errors.Is(err, mode.trigger()) {
			err = retry(mode)
		}
	}
	if errors.Is(err, errStaleOutput) {
		r.rerun = r.stale
		err = retry(r.mode)
	}
	return r.finish(ctx, err)
}

// attempt runs the prompt with its loaders replaced.
func (r *run) attempt(ctx context.Context, mode replaceMode) error {
	g, err := parseGraph(r.prompt.Graph)
	if err != nil {
		return &comfy.PromptError{Type: "invalid_prompt", Message: err.Error()}
	}
	r.mode = mode
	r.setClient(r.worker.client)
	g, r.alias = r.pool.replaceLoaders(r.worker, g, mode)
	if g, err = r.verifyModels(ctx, g); err != nil {
		return r.judgeDigestError(ctx, err)
	}
	if err := r.submit(ctx, g.uncached(r.rerun)); err != nil {
		return err
	}
	return r.follow(ctx)
}

// finish converts a run's last error into the result of Run. It withdraws a prompt that may still be running, now or
// when the worker reconnects. A prompt that the next server can adopt is left running.
func (r *run) finish(ctx context.Context, err error) error {
	if errors.Is(err, errDone) {
		return nil
	}
	if failed, ok := errors.AsType[*comfy.PromptError](err); ok {
		r.withdrawContinuations(ctx)
		return failed
	}
	id := r.promptID()
	switch {
	case errors.Is(err, comfy.ErrInterrupted):
		r.withdrawContinuations(ctx)
		return comfy.ErrInterrupted
	case errors.Is(err, comfy.ErrWorkerFault):
		r.worker.log.Warn("comfyui worker cannot run a prompt", "prompt_id", r.prompt.ID, "error", err)
		return err
	case ctx.Err() != nil:
		if id != "" && r.journal == nil {
			r.withdraw(context.WithoutCancel(ctx))
		}
		return context.Cause(ctx)
	}
	r.worker.abandon(id)
	if id != "" && r.isWorkerRemoved() { // there will be no reconnection that withdraws the prompt
		r.withdraw(ctx)
	}
	if r.isAdopted && !r.isAccepted && !r.started {
		return comfy.ErrNotStarted
	}
	r.worker.log.Warn("comfyui worker lost a prompt", "prompt_id", r.prompt.ID, "error", err)
	return r.reportLoss(err, r.reached)
}

// isWorkerRemoved reports whether the worker is no longer registered, or under another URL.
func (r *run) isWorkerRemoved() bool {
	r.pool.mu.Lock()
	defer r.pool.mu.Unlock()
	return r.pool.workers[r.Worker()] != r.worker
}

func (r *run) withdraw(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := r.api.withdraw(ctx, r.promptID()); err != nil {
		r.worker.log.Warn("withdraw prompt", "prompt_id", r.prompt.ID, "error", err)
	}
}

func (l *lease) setClient(id string) {
	l.pool.mu.Lock()
	defer l.pool.mu.Unlock()
	l.client = id
}

func (l *lease) setPromptID(id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.id = id
}

// submit sends the input files and the prompt to the worker. Each attempt has its own id, so that it ignores the
// messages of earlier ones.
func (r *run) submit(ctx context.Context, g graph) error {
	for try := range 2 {
		ready, err := r.sendInputs(ctx, g, try > 0)
		if failure, _ := errors.AsType[*comfy.PromptError](err); isUndelivered(err) || failure != nil && failure.Type == refusedType {
			return r.judgeRefusal(ctx, err)
		}
		if err == nil {
			ready, err = r.separateResults(ctx, ready)
		}
		if err != nil {
			return err
		}
		r.setPromptID(uuid.NewV4().String())
		if err := r.saveCheckpoint(ctx, false); err != nil {
			return err
		}
		invalid, err := r.post(ctx, ready)
		r.isAnswered, r.skipped = err == nil, invalid.first()
		if try == 0 && invalid.rejectsRelocation(ready) {
			r.withdraw(ctx)
			continue
		}
		if err == nil {
			return r.saveCheckpoint(ctx, true)
		}
		refused, ok := errors.AsType[*statusError](err)
		if !ok && !isUndelivered(err) || isGatewayTimeout(err) { // it may still be queued, and the socket detects a lost worker
			r.worker.log.Info("no answer to a prompt", "prompt_id", r.prompt.ID, "error", err)
			return nil
		}
		if !ok || refused.status != http.StatusBadRequest || try > 0 || len(r.placed) == 0 {
			r.setPromptID("") // it was not queued
			return r.judgeRefusal(ctx, err)
		}
	}
	return nil
}

func (r *run) post(ctx context.Context, g graph) (nodeErrors, error) {
	p := r.pool
	p.mu.Lock()
	r.session, r.postedIn, r.sent = r.worker.session, r.worker.session, g
	classes, handled := r.worker.classes, p.unevenness().names.expand(r.prompt.Handled)
	p.mu.Unlock()
	extra := extraDataFor(g, classes, r.prompt.ExtraData).With(submissionKey, quote(r.promptID()))
	body := struct {
		Prompt    json.RawMessage `json:"prompt"`
		ClientID  string          `json:"client_id"`
		PromptID  string          `json:"prompt_id"`
		ExtraData json.RawMessage `json:"extra_data"`
		Targets   []string        `json:"partial_execution_targets,omitempty"`
		Handled   []string        `json:"distorch_handled,omitempty"`
		// Metadata is empty, so that the worker derives none. The endpoint adds the client's to all frames.
		Metadata struct{} `json:"workflow_metadata"`
	}{Prompt: g.encode(), ClientID: r.client, PromptID: r.promptID(), ExtraData: extra.JSON(), Targets: r.prompt.Outputs, Handled: handled}
	ctx, cancel := context.WithTimeout(ctx, submitTimeout)
	defer cancel()
	return r.api.prompt(ctx, body)
}

// follow relays frames until the prompt has ended or the worker is lost.
func (r *run) follow(ctx context.Context) error {
	poll := time.NewTicker(r.pool.cfg.Poll)
	defer poll.Stop()
	var grace, stopped <-chan time.Time
	if r.isInterrupted() {
		r.Interrupt() // the interrupt arrived during the submission
	}
	r.wake() // the worker may also have disconnected meanwhile
	for {
		var err error
		select {
		case f := <-r.frames:
			r.releaseFrame(f)
			r.quiet, r.absent = 0, 0
			err = r.relayFrame(ctx, f)
		case <-r.stopping:
			if err = r.interrupt(ctx); stopped == nil {
				stopped = time.After(r.pool.cfg.StopTimeout)
			}
		case <-stopped:
			err = r.leaveRunning()
		case <-r.woken:
			switch live, refused, session := r.connection(); {
			case refused:
				err = errors.New("it is gone")
			case !live && grace == nil:
				t := time.NewTimer(r.pool.cfg.Grace)
				defer t.Stop() //nolint:revive // as many as connections broke in one run
				grace = t.C
			case live:
				grace = nil
				if session != r.session {
					r.session = session
					err = r.pollPrompt(ctx)
				}
			}
		case <-grace:
			err = fmt.Errorf("not reachable for %v", r.pool.cfg.Grace)
		case <-poll.C:
			if r.quiet++; r.quiet >= quietPolls || r.absent > 0 {
				r.quiet = 0
				err = r.pollPrompt(ctx)
			}
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
		if err != nil && !errors.Is(err, errContinued) {
			return err
		}
	}
}

func (r *run) connection() (live, refused bool, session int) {
	r.pool.mu.Lock()
	defer r.pool.mu.Unlock()
	return r.worker.live, !r.worker.live && r.worker.refused, r.worker.session
}

// mayHaveMissed reports whether the run may lack a frame or the answer to its submission. It then ends from the
// worker's history.
func (r *run) mayHaveMissed() bool {
	_, _, session := r.connection()
	return !r.isAnswered || session != r.postedIn
}

// interrupt stops the prompt, or takes it out of the queue before it began.
func (r *run) interrupt(ctx context.Context) error {
	r.withdraw(ctx)
	if r.started || ctx.Err() != nil {
		return nil // its final frame will follow
	}
	return r.findPrompt(ctx, func() error { return comfy.ErrInterrupted })
}

// leaveRunning ends a cancelled run whose node ignores the interrupt. The worker gets no prompt until that one has ended.
func (r *run) leaveRunning() error {
	r.worker.log.Warn("comfyui worker does not stop a cancelled prompt", "prompt_id", r.prompt.ID, "node", r.reached.node, "timeout", r.pool.cfg.StopTimeout)
	id := r.promptID()
	r.pool.mu.Lock()
	defer r.pool.mu.Unlock()
	r.worker.stuck = id
	return comfy.ErrInterrupted
}

// pollPrompt asks the worker for the prompt, whose frames may have been missed.
func (r *run) pollPrompt(ctx context.Context) error {
	return r.findPrompt(ctx, func() error {
		if r.absent++; r.absent >= maxAbsences {
			return errors.New("it does not know the prompt any more")
		}
		return nil
	})
}

func (r *run) findPrompt(ctx context.Context, absent func() error) error {
	call, cancel := context.WithTimeout(ctx, callTimeout) // not for copying outputs, which may take longer
	defer cancel()
	q, err := r.api.queue(call)
	if err != nil {
		return nil //nolint:nilerr // the socket detects a lost worker
	}
	if q.has(r.promptID()) {
		r.absent = 0
		if r.isAccepted {
			return nil
		}
		return r.saveCheckpoint(ctx, true)
	}
	entry, ok, err := r.api.history(call, r.promptID())
	if err != nil {
		return nil //nolint:nilerr // as above
	}
	for { // relay the frames that arrived before the end
		select {
		case f := <-r.frames:
			r.releaseFrame(f)
			if err := r.relayFrame(ctx, f); err != nil {
				return err
			}
			continue
		default:
		}
		break
	}
	if !ok {
		return absent()
	}
	return r.finishFromHistory(ctx, entry)
}

// finishFromHistory ends a run from the worker's history, because its last frames were missed.
func (r *run) finishFromHistory(ctx context.Context, entry *object) error {
	r.isConcluding = true
	if !r.isAnswered && !r.isContinuation() {
		r.skipped = r.findSkippedOutput(entry)
	}
	raw, _ := entry.Get("status")
	status, _ := asObject(raw)
	raw, _ = status.Get("messages")
	messages, _ := asList(raw)
	if r.wasWithdrawn(messages) {
		return r.giveBack(errors.New("it was interrupted there, but no client has cancelled it"))
	}
	for _, m := range messages {
		pair, _ := asList(m)
		if len(pair) != 2 {
			continue
		}
		switch data, _ := asObject(pair[1]); string(pair[0]) {
		case `"execution_start"`:
			r.noteStart(data)
		case `"execution_cached"`:
			r.markCached(data)
		}
	}
	raw, _ = entry.Get("outputs")
	outputs, _ := asObject(raw)
	raw, _ = entry.Get("meta")
	meta, _ := asObject(raw)
	for _, m := range outputs.Members() {
		if r.delivered[m.Name] {
			continue
		}
		raw, _ = meta.Get(m.Name)
		about, _ := asObject(raw)
		shown := cmp.Or(about.Text("display_node"), m.Name) // A loop's outputs come from copies of its nodes.
		data := objectOf(field("node", quote(m.Name)), field("display_node", quote(shown)), field("output", m.Value), field("prompt_id", quote(r.promptID())))
		if err := r.relayMessage(ctx, comfy.Message{Type: "executed", Data: data.JSON()}); err != nil {
			return err
		}
	}
	for _, m := range messages {
		pair, _ := asList(m)
		if len(pair) != 2 {
			continue
		}
		switch kind, _ := asText(pair[0]); kind {
		case "execution_start", "execution_cached":
			r.replayToJournal(kind, pair[1])
		case "execution_success", "execution_error", "execution_interrupted":
			return r.relayMessage(ctx, comfy.Message{Type: kind, Data: pair[1]})
		}
	}
	switch state := status.Text("status_str"); state {
	case "success":
		return cmp.Or(r.judgeSuccess(ctx), errDone)
	default:
		return &comfy.PromptError{Type: "worker_failed", Message: "the worker's history says " + state + " and no more"}
	}
}

// markCached records the nodes of an "execution_cached" message.
func (r *run) markCached(data *object) {
	r.knowsCached = true
	raw, _ := data.Get("nodes")
	nodes, _ := asList(raw)
	for _, n := range nodes {
		if id, ok := asText(n); ok {
			r.cached[id] = true
		}
	}
}
