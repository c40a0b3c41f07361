// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
)

// A node may queue a further prompt on its worker, as VideoHelperSuite's Meta Batch does for each group of frames.
// The run keeps the worker and follows such a continuation, so that the client sees one prompt with all outputs.

const (
	// submissionKey is the member of extra_data with the id under which the pool has submitted a prompt. A node that
	// copies extra_data thus names the prompt that it continues.
	submissionKey = "distorch_submission"
	// maxHistoryItems is the length of ComfyUI's history.
	maxHistoryItems = 10_000
)

// errContinued means that the run has changed to a continuation, and goes on.
var errContinued = errors.New("a node has queued a further prompt")

// queueItem is a prompt as ComfyUI's queue and history list it.
type queueItem struct {
	number float64
	id     string
	extra  json.RawMessage
}

func parseQueueItem(raw json.RawMessage) (item queueItem) {
	fields, _ := asList(raw)
	if len(fields) > 1 {
		item.number, _ = strconv.ParseFloat(string(fields[0]), 64) //nolint:errcheck // it only orders the items
		item.id, _ = asText(fields[1])
	}
	if len(fields) > 3 {
		item.extra = fields[3]
	}
	return item
}

// isContinuation reports whether a node has queued the run's present prompt.
func (r *run) isContinuation() bool { return r.continued != "" }

// noteStatus reads a "status" message. The worker sends one whenever its queue changes, so a prompt that runs alone
// needs no search for continuations.
func (r *run) noteStatus(raw json.RawMessage) {
	var data struct {
		Status struct {
			Info struct {
				Remaining int `json:"queue_remaining"`
			} `json:"exec_info"`
		} `json:"status"`
	}
	if r.started && json.Unmarshal(raw, &data) == nil && data.Status.Info.Remaining > 1 {
		r.hasCompany = true
	}
}

// mayContinue reports whether a node may have queued a prompt.
func (r *run) mayContinue() bool { return r.hasCompany || r.isContinuation() || r.isConcluding }

// keepContinuations returns the ids of those items that continue the run's prompt. The client id alone is no proof
// in an adopted run, because the earlier pool may have submitted further prompts, as after the restore of a backup.
func (r *run) keepContinuations(items []queueItem) (ids []string) {
	submitted := cmp.Or(r.continued, r.promptID())
	for _, item := range items {
		extra, _ := asObject(item.extra)
		mark := extra.Text(submissionKey)
		if item.id != r.promptID() && item.id != submitted && extra.Text("client_id") == r.client && (mark == submitted || mark == "" && !r.isAdopted) {
			ids = append(ids, item.id)
		}
	}
	return ids
}

// findContinuation returns the id of the next continuation of a prompt that has ended, or "".
func (r *run) findContinuation(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, infoTimeout)
	defer cancel()
	q, err := r.api.queue(ctx)
	if err != nil {
		return "", err
	}
	var ended []queueItem
	if !q.has(r.promptID()) { // the worker may be ahead
		if ended, err = r.api.historyAfter(ctx, r.promptID()); err != nil {
			return "", err
		}
	}
	return cmp.Or(r.keepContinuations(slices.Concat(ended, q.items))...), nil
}

// followContinuation changes a run whose prompt has succeeded to its continuation, and returns errContinued.
// It returns nil if there is none.
func (r *run) followContinuation(ctx context.Context) error {
	if !r.mayContinue() {
		return nil
	}
	var next string
	err := r.retryWorker(ctx, func() (err error) {
		next, err = r.findContinuation(ctx)
		return err
	})
	if err != nil || next == "" {
		return err
	}
	r.pool.mu.Lock()
	r.worker.rememberPrompt(r.promptID())
	r.pool.mu.Unlock()
	r.continued = cmp.Or(r.continued, r.promptID())
	r.setPromptID(next)
	clear(r.cached)
	clear(r.fetched)
	clear(r.delivered)
	r.isRetry, r.started, r.knowsCached, r.isConcluding, r.quiet = true, false, false, false, quietPolls
	if r.isInterrupted() {
		r.Interrupt()
	}
	return cmp.Or(r.saveCheckpoint(ctx, true), errContinued)
}

// withdrawContinuations removes the prompts that a failed or cancelled one has queued, because no run follows them.
func (r *run) withdrawContinuations(ctx context.Context) {
	if !r.mayContinue() || ctx.Err() != nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	q, err := r.api.queue(ctx)
	for _, id := range slices.Backward(r.keepContinuations(q.items)) {
		err = errors.Join(err, r.api.withdraw(ctx, id))
	}
	if err != nil {
		r.worker.log.Warn("cannot withdraw the prompts that a node has queued", "prompt_id", r.prompt.ID, "error", err)
	}
}

// historyAfter returns the prompts that have ended after the given one, in that order. It returns none if the
// history lacks that prompt.
func (a api) historyAfter(ctx context.Context, id string) (items []queueItem, err error) {
	for count := 2; count < 4*maxHistoryItems; count *= 4 {
		raw, err := a.read(ctx, http.MethodGet, "/api/history", url.Values{"max_items": {strconv.Itoa(count)}}, nil, maxResponseBytes)
		if err != nil {
			return nil, err
		}
		all, err := parseObject(raw)
		if err != nil {
			return nil, fmt.Errorf("/api/history: %w", err)
		}
		i := slices.Index(all.Names(), id)
		if i < 0 && len(all.Members()) == count {
			continue
		}
		for j, m := range all.Members() {
			if entry, _ := asObject(m.Value); i >= 0 && j > i {
				item, _ := entry.Get("prompt")
				items = append(items, parseQueueItem(item))
			}
		}
		break
	}
	return items, nil
}
