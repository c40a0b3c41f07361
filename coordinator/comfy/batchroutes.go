// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy/internal/batchstore"
	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/plaintext"
)

const (
	maxBatchBytes        = 32 << 20
	maxBatchNameBytes    = 200 // also of a key
	maxUnfinishedBatches = 1000
)

// batchError is a refusal with its HTTP status and error code.
type batchError struct {
	status int
	code   string
	error
}

func badBatch(err error) error { return &batchError{http.StatusBadRequest, "bad_request", err} }

// addBatchRoutes adds /v1/batches and /v1/batch-inputs to the farm's routes.
func (s *Server) addBatchRoutes(mux *http.ServeMux) {
	store := s.batches.store
	for pattern, serve := range map[string]func(http.ResponseWriter, *http.Request) error{
		"POST /v1/batch-inputs":        s.uploadBatchInput,
		"POST /v1/batches":             s.submitBatch,
		"GET /v1/batches":              s.listBatches,
		"GET /v1/batches/{id}":         s.showBatch,
		"DELETE /v1/batches/{id}":      s.changeBatch(s.batchRunner.deleteBatch),
		"POST /v1/batches/{id}/pause":  s.changeBatch(func(id string) error { return store.Pause(id, "") }),
		"POST /v1/batches/{id}/resume": s.changeBatch(s.resumeBatch),
		"POST /v1/batches/{id}/retry":  s.changeBatch(store.Retry),
		"POST /v1/batches/{id}/cancel": s.changeBatch(s.cancelBatch),
		"GET /v1/batches/{id}/results": s.listBatchResults,

		"GET /v1/batches/{id}/results/{index}/files/{file}": s.serveBatchFile,
	} {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			if err := serve(w, r); err != nil {
				refuseBatch(w, r, err)
			}
		})
	}
}

func refuseBatch(w http.ResponseWriter, r *http.Request, err error) {
	switch refused, ok := errors.AsType[*batchError](err); {
	case ok:
		farmError(w, refused.status, refused.code, "%v", err)
	case errors.Is(err, batchstore.ErrNotFound):
		farmError(w, http.StatusNotFound, "not_found", "there is no batch %s; `distorch comfy batches` lists them", plaintext.Quote(r.PathValue("id")))
	case errors.Is(err, errDefinitionLost):
		farmError(w, http.StatusNotFound, "not_found", "%v", err)
	default:
		farmError(w, http.StatusServiceUnavailable, "unavailable", "%v", err)
	}
}

// readBatchJSON decodes a request's body of at most limit bytes, and refuses unknown fields.
func (s *Server) readBatchJSON(w http.ResponseWriter, r *http.Request, limit int64, into any) error {
	tooLarge := &batchError{http.StatusRequestEntityTooLarge, "too_large", fmt.Errorf("the request is larger than the limit of %d MiB", limit>>20)}
	if r.ContentLength > limit {
		return tooLarge
	}
	weight := min(limit, s.cfg.maxBufferedBytes())
	if r.ContentLength >= 0 {
		weight = min(weight, r.ContentLength)
	}
	if err := s.bodies.Acquire(r.Context(), weight); err != nil {
		return err
	}
	defer s.bodies.Release(weight)
	decoder := json.NewDecoder(http.MaxBytesReader(w, r.Body, limit))
	decoder.DisallowUnknownFields()
	err := decoder.Decode(into)
	if _, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return tooLarge
	}
	if err != nil {
		return badBatch(fmt.Errorf("cannot read the request's JSON: %w", err))
	}
	return nil
}

// contentDigest identifies the prompts of a request. It ignores the name, the key and keys of paid
// services. It also returns extra_data if that has such a key.
func contentDigest(r batch.Request) (digest string, withKeys json.RawMessage, err error) {
	extra := &object{}
	if len(r.ExtraData) > 0 {
		compacted, err := compact(r.ExtraData)
		if err == nil {
			extra, err = readObject(compacted)
		}
		if err != nil {
			return "", nil, fmt.Errorf("extra_data: %w", err)
		}
	}
	public := extra.Without(Secrets()...)
	if len(public.Members()) < len(extra.Members()) {
		withKeys = extra.JSON()
	}
	r.Name, r.Key, r.ExtraData = "", "", public.JSON()
	content, err := json.Marshal(r)
	sum := sha256.Sum256(content)
	return hex.EncodeToString(sum[:]), withKeys, err
}

// submitBatch is POST /v1/batches.
func (s *Server) submitBatch(w http.ResponseWriter, r *http.Request) error {
	var request batch.Request
	if err := s.readBatchJSON(w, r, maxBatchBytes, &request); err != nil {
		return err
	}
	if len(request.Name) > maxBatchNameBytes || len(request.Key) > maxBatchNameBytes {
		return badBatch(fmt.Errorf("the name and the key of a batch may have %d bytes each; shorten them", maxBatchNameBytes))
	}
	digest, withKeys, err := contentDigest(request)
	if err != nil {
		return badBatch(err)
	}
	b, code := s.batches, http.StatusOK
	b.control.Lock()
	defer b.control.Unlock()
	h := batchstore.Header{Name: cmp.Or(request.Name, "batch"), Client: Caller(r.Context()), Key: cmp.Or(request.Key, digest), Digest: digest}
	switch existing, ok := b.store.FindKey(h.Client, h.Key); {
	case ok && existing.Digest != digest:
		return &batchError{http.StatusConflict, "conflict", fmt.Errorf("the key %s belongs to batch %s, which has other content; use another key", plaintext.Quote(h.Key), existing.ID)}
	case ok:
		h = existing
	default:
		if h.ID, err = s.createBatch(r.Context(), h, &request); err != nil {
			return err
		}
		code = http.StatusCreated
	}
	if withKeys != nil {
		b.mu.Lock()
		b.withKeys[h.ID] = withKeys
		b.mu.Unlock()
	}
	b.wakeUp()
	status, _ := b.store.Status(h.ID)
	farmJSON(w, code, s.withProgress(status)[0])
	return nil
}

// createBatch validates and stores a batch, and returns its id. batches.control is held.
func (s *Server) createBatch(ctx context.Context, h batchstore.Header, request *batch.Request) (string, error) {
	d, err := s.defineBatch(ctx, request)
	if errors.Is(err, errCannotBind) {
		return "", err
	}
	if errors.Is(err, errNoWorkerYet) {
		s.asked.Store(true)
		return "", &batchError{http.StatusServiceUnavailable, batch.CodeNoWorker, err}
	}
	if _, ok := errors.AsType[*batch.TooLargeError](err); ok {
		return "", &batchError{http.StatusRequestEntityTooLarge, "too_large", err}
	}
	if err != nil {
		return "", badBatch(err)
	}
	h.Total, h.Created = d.variations.Len(), time.Now().UTC()
	if err := s.admitBatch(h.Total); err != nil {
		return "", &batchError{http.StatusTooManyRequests, "busy", err}
	}
	document, err := jsonv2.Marshal(d, lenientJSON())
	if err != nil {
		return "", badBatch(err)
	}
	id, err := s.batches.store.Create(ctx, h, document)
	if err != nil {
		return "", fmt.Errorf("cannot store the batch: %w", err)
	}
	return id, nil
}

// admitBatch returns an error unless a batch fits beside all prompts that wait, in the queue or in batches.
func (s *Server) admitBatch(total int) error {
	waiting, _ := s.Waiting()
	unfinished := 0
	for _, status := range s.batches.store.Statuses() {
		if status.Waiting > 0 {
			unfinished++
			waiting += max(0, status.Waiting-s.batches.store.Queued(status.ID))
		}
	}
	switch {
	case unfinished >= maxUnfinishedBatches:
		return fmt.Errorf("%d batches are unfinished, which is the limit; send this one again when some are done", unfinished)
	case waiting+total > s.cfg.MaxPending:
		return fmt.Errorf("the queue has no space for %d more prompts: %d wait, and the limit is %d; send the batch again when some are done", total, waiting, s.cfg.MaxPending)
	}
	return nil
}

// withProgress adds the running prompts, the expected end and the problem to stored statuses.
func (s *Server) withProgress(statuses ...batch.Status) []batch.Status {
	running := map[string]int{}
	s.mu.Lock()
	for _, e := range s.queue.running {
		if s.batches.store.Outcome(e.batch, e.index) == batch.Pending {
			running[e.batch]++
		}
	}
	s.mu.Unlock()
	for i := range statuses {
		st := &statuses[i]
		if st.Waiting == 0 {
			continue
		}
		if st.State == batch.StateRunning {
			st.ExpectedEnd = s.expectedBatchEnd(st.ID, st.Waiting)
		}
		st.Running = min(running[st.ID], st.Waiting)
		st.Waiting -= st.Running
		st.Problem = cmp.Or(st.Problem, s.batches.problemOf(st.ID))
		if st.Problem == "" && st.State == batch.StateRunning && st.ExpectedEnd.IsZero() {
			st.Problem = s.monitor.batchBlockage(st.ID)
		}
	}
	return statuses
}

// expectedBatchEnd returns the forecast for a batch's queued prompts, extrapolated to all of its pending
// prompts. It returns zero without a forecast.
func (s *Server) expectedBatchEnd(id string, pending int) time.Time {
	end, ok := s.monitor.batchEnd(id)
	queued := s.batches.store.Queued(id)
	if !ok || queued == 0 {
		return time.Time{}
	}
	left := max(time.Until(end), 0).Seconds() * float64(max(pending, queued)) / float64(queued)
	return time.Now().Add(time.Duration(left * float64(time.Second))).UTC().Round(time.Second)
}

// listBatches is GET /v1/batches. Only an operator sees the batches of other clients.
func (s *Server) listBatches(w http.ResponseWriter, r *http.Request) error {
	visible := slices.DeleteFunc(s.batches.store.Statuses(), func(status batch.Status) bool {
		return status.Client != Caller(r.Context()) && !IsOperator(r.Context())
	})
	farmJSON(w, http.StatusOK, batch.List{Batches: s.withProgress(visible...)})
	return nil
}

// showBatch is GET /v1/batches/{id}.
func (s *Server) showBatch(w http.ResponseWriter, r *http.Request) error {
	status, err := s.ownBatch(r)
	if err != nil {
		return err
	}
	farmJSON(w, http.StatusOK, s.withProgress(status)[0])
	return nil
}

// ownBatch returns the batch in a request's path, if the caller owns it or is an operator.
func (s *Server) ownBatch(r *http.Request) (batch.Status, error) {
	status, ok := s.batches.store.Status(r.PathValue("id"))
	switch {
	case !ok:
		return status, batchstore.ErrNotFound
	case status.Client != Caller(r.Context()) && !IsOperator(r.Context()):
		return status, &batchError{http.StatusForbidden, "forbidden", fmt.Errorf("batch %s belongs to client %s; use its token, or one with the scope operate", status.ID, status.Client)}
	}
	return status, nil
}

// changeBatch returns the handler of a route that changes a batch. A deleted batch is returned as it was.
func (s *Server) changeBatch(change func(id string) error) func(http.ResponseWriter, *http.Request) error {
	return func(w http.ResponseWriter, r *http.Request) error {
		s.batches.control.Lock()
		status, err := s.ownBatch(r)
		if err == nil {
			err = change(status.ID)
			s.batchRunner.applyPause(status.ID)
			s.batches.forgetCrashes(status.ID)
		}
		s.batches.control.Unlock()
		if err != nil {
			return err
		}
		s.batches.wakeUp()
		if changed, ok := s.batches.store.Status(status.ID); ok {
			status = changed
		}
		farmJSON(w, http.StatusOK, s.withProgress(status)[0])
		return nil
	}
}

func (s *Server) resumeBatch(id string) error {
	if header, _ := s.batches.store.Header(id); header.IsCancelled {
		return &batchError{http.StatusConflict, "conflict", fmt.Errorf("batch %[1]s is cancelled; `distorch comfy batches retry %[1]s` runs its remaining prompts", id)}
	}
	return s.batches.store.Resume(id)
}

func (s *Server) cancelBatch(id string) error {
	if err := s.batches.store.Cancel(id); err != nil {
		return err
	}
	return s.batchRunner.stopEndedPrompts()
}

// listBatchResults is GET /v1/batches/{id}/results.
func (s *Server) listBatchResults(w http.ResponseWriter, r *http.Request) error {
	status, err := s.ownBatch(r)
	if err != nil {
		return err
	}
	offset, errOffset := strconv.Atoi(cmp.Or(r.URL.Query().Get("offset"), "0"))
	limit, errLimit := strconv.Atoi(cmp.Or(r.URL.Query().Get("limit"), strconv.Itoa(batch.MaxPageSize)))
	if errOffset != nil || errLimit != nil || offset < 0 || limit < 1 || limit > batch.MaxPageSize {
		return badBatch(fmt.Errorf("offset must be a whole number from 0, and limit one from 1 to %d", batch.MaxPageSize))
	}
	d, err := s.batches.definition(r.Context(), status.ID)
	if err != nil {
		return err
	}
	results := make([]batch.Result, max(0, min(limit, status.Total-offset)))
	var g errgroup.Group
	g.SetLimit(parallelReads)
	for i := range results {
		g.Go(func() (err error) {
			results[i], err = s.batches.store.Result(r.Context(), status.ID, offset+i)
			results[i].Parameters = d.variations.Parameters(offset + i)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	farmJSON(w, http.StatusOK, batch.Page{Total: status.Total, Results: results})
	return nil
}

// serveBatchFile is GET /v1/batches/{id}/results/{index}/files/{file}.
func (s *Server) serveBatchFile(w http.ResponseWriter, r *http.Request) error {
	status, err := s.ownBatch(r)
	if err != nil {
		return err
	}
	index, errIndex := strconv.Atoi(r.PathValue("index"))
	position, errPosition := strconv.Atoi(r.PathValue("file"))
	result, err := s.batches.store.Result(r.Context(), status.ID, index)
	if err != nil {
		return err
	}
	if errIndex == nil && result.Outcome == batch.Done && result.Error != "" {
		return &batchError{http.StatusNotFound, "not_found", errors.New(result.Error)}
	}
	if errIndex != nil || errPosition != nil || position < 0 || position >= len(result.Files) {
		return &batchError{http.StatusNotFound, "not_found", fmt.Errorf("batch %s has no such file; its results list the files", status.ID)}
	}
	file := result.Files[position]
	ref, err := NewFileRef(file.Type, file.Subfolder, file.Name)
	gone := &batchError{http.StatusNotFound, "not_found", fmt.Errorf("the file %s is no longer stored; it was evicted (comfy.storage) or damaged, or a restored backup had no results", plaintext.Quote(file.Name))}
	if err != nil {
		return gone
	}
	if isAllowed, err := s.mayDownload(r.Context(), ref); !isAllowed {
		return cmp.Or(err, error(gone))
	}
	response, err := s.cfg.Backend.View(r.Context(), View{File: ref})
	if _, ok := errors.AsType[*NoWorkerError](err); ok || errors.Is(err, ErrBadFile) {
		return gone
	}
	if err != nil {
		return err
	}
	defer response.Body.Close()
	switch {
	case response.StatusCode >= http.StatusInternalServerError:
		return fmt.Errorf("cannot read the file %s: status %d", plaintext.Quote(file.Name), response.StatusCode)
	case response.StatusCode != http.StatusOK:
		return gone
	}
	w.Header().Set("Content-Type", "application/octet-stream") // The page has the same origin, so nothing may run.
	if _, err := io.Copy(w, response.Body); err != nil {
		panic(http.ErrAbortHandler) // The client must not take a truncated file for a complete one.
	}
	return nil
}
