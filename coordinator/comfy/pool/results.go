// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

const (
	// maxCopyAttempts is how often a result is requested before the prompt runs again.
	maxCopyAttempts = 4
	// rerunInput is an undeclared input whose random value keeps ComfyUI from taking a node from its cache.
	rerunInput = "distorch_rerun"
)

var (
	// errStaleOutput means that a node must run again, because its files on the worker are gone or may be another
	// prompt's. The other nodes stay in the worker's cache, so that is cheap.
	errStaleOutput = errors.New("the files of a node's output are not certain to be on the worker")
	errWorkerReset = errors.New("it restarted before the result was copied")
)

// storedOutput is the result that was copied from a file of a worker.
type storedOutput struct {
	ours      file
	signature string // of the node that wrote it; see graph.signature
}

// outputNode is a node whose output is being collected.
type outputNode struct {
	id        string // in the submitted graph
	isCached  bool
	isText    bool // the present value is below the key "text", which clients display
	isMessage bool // the present value is in a message of a node pack, and not in the output
	signature string
	beside    file // the stored result that the present file accompanies, or zero
}

// collect stores the files of a node's output before the client learns of it, and returns the output with
// the farm's names. data is the "executed" message. After errStaleOutput the node is in r.stale.
func (r *run) collect(ctx context.Context, data *object) (json.RawMessage, error) {
	n := outputNode{id: data.Text("node")}
	if _, ok := r.sent.nodes[n.id]; !ok { // a node that another one expanded into
		n.id = cmp.Or(data.Text("display_node"), n.id)
	}
	n.isCached, n.signature = r.cached[n.id], r.sent.signature(n.id)
	r.collected = nil
	output, _ := data.Get("output")
	err := r.recheckInputs(ctx)
	if err == nil {
		output, err = r.storeOutput(ctx, output, n)
	}
	if errors.Is(err, errStaleOutput) {
		r.stale = append(r.stale, n.id)
	} else if err != nil && ctx.Err() == nil {
		r.withdraw(ctx) // its remaining nodes would run for nothing
	}
	return output, err
}

// fetch stores one file of the worker, and returns its name on the farm. An input, and a path outside
// ComfyUI's folders, are not results.
func (r *run) fetch(ctx context.Context, theirs file, n outputNode) (file, error) {
	wanted := theirs
	if joined := path.Join(theirs.Subfolder, theirs.Name); relocation.MatchString(joined) {
		wanted.Subfolder, wanted.Name = "", relocation.ReplaceAllString(joined, "")
	}
	wanted, err := filestore.ResultName(wanted)
	if err != nil {
		return theirs, nil //nolint:nilerr // ComfyUI does not serve it either
	}
	if wanted.Type == kindInput {
		return wanted, nil
	}
	wanted.Name = replaceDots(wanted.Name, "_") // so that GET /view serves it
	if n.isCached {
		if ours, ok := r.findStored(ctx, theirs, n); ok {
			return ours, nil
		}
		if r.rerun == nil {
			return file{}, errStaleOutput
		}
	}
	var ours file
	store := func() (err error) {
		ours, err = r.storeResult(ctx, theirs, wanted, n.beside)
		return err
	}
	err = r.retryWhileFull(ctx, func() error {
		return r.retryWorker(ctx, func() error { return r.retryStore(ctx, store) })
	})
	if err != nil {
		return file{}, r.resultError(ctx, theirs, n, err)
	}
	r.undelivered[ours] = true
	r.noteOutput(theirs, ours, n)
	return ours, nil
}

// noteOutput records the result that a worker's file has become, for later prompts.
func (r *run) noteOutput(theirs, ours file, n outputNode) {
	p, w := r.pool, r.worker
	p.mu.Lock()
	defer p.mu.Unlock()
	if w.outputs == nil || len(w.outputs) >= maxNames {
		w.outputs = map[file]storedOutput{}
	}
	if len(p.origins) >= maxOrigins {
		clear(p.origins)
	}
	w.outputs[theirs], p.origins[ours] = storedOutput{ours, n.signature}, origin{w.registration.Name, theirs}
}

// findStored returns the result that an earlier run has stored for a cached node or for a message's file, if it is
// intact and has this prompt's owner.
func (r *run) findStored(ctx context.Context, theirs file, n outputNode) (file, bool) {
	r.pool.mu.Lock()
	stored := r.worker.outputs[theirs]
	r.pool.mu.Unlock()
	if stored.ours == (file{}) || !n.isMessage && (n.signature == "" || stored.signature != n.signature) {
		return file{}, false
	}
	r.holds = append(r.holds, r.pool.store.Hold(stored.ours))
	content, record, err := r.pool.store.OpenWithRecord(ctx, stored.ours)
	seen, _ := r.copier().lastSeen(theirs)
	isUsable := filestore.ReadToEnd(content, err) == nil && record.Owner == r.prompt.Owner && record.Digest == seen.digest
	if !isUsable {
		return file{}, false
	}
	isNew, err := r.pool.store.Retain(ctx, stored.ours, r.prompt.ID)
	if isNew { // otherwise an earlier attempt may have delivered it
		r.undelivered[stored.ours] = true
	}
	return stored.ours, err == nil
}

// resultError converts the last error of a copy into the outcome of the run.
func (r *run) resultError(ctx context.Context, theirs file, n outputNode, err error) error {
	fail := func(kind, format string, args ...any) error {
		return &comfy.PromptError{Node: n.id, NodeType: r.sent.nodes[n.id].class, Type: kind, Message: fmt.Sprintf(format, args...)}
	}
	_, isStore := errors.AsType[storeError](err)
	refused, _ := errors.AsType[*statusError](err)
	switch {
	case ctx.Err() != nil:
	case errors.Is(err, filestore.ErrTooLarge): // a retry on another worker would fail too
		return fail("storage_full", "cannot store %s: %v", filestore.PathOf(theirs), err)
	case isStore:
		return fail("ResultLost", "cannot store %s: %v", filestore.PathOf(theirs), err)
	case refused == nil:
	case refused.status == http.StatusBadRequest && strings.Contains(theirs.Name, ".."):
		return fail("ResultLost", `ComfyUI does not serve %s, because its name contains "..": change the name, or enter filename_prefix directly instead of linking it`, filestore.PathOf(theirs))
	case refused.status == http.StatusNotFound && r.rerun == nil:
		return errStaleOutput
	case refused.status == http.StatusNotFound && !n.isCached:
		return fail("ResultLost", "the node reported the file %s, but worker %s does not have it; check that worker's output folder", filestore.PathOf(theirs), r.Worker())
	}
	return err
}

// retryWorker repeats a request to the worker with exponential backoff, unless its failure is final.
func (r *run) retryWorker(ctx context.Context, op func() error) error {
	delay := r.pool.cfg.Poll / 4
	for attempt := 1; ; attempt, delay = attempt+1, 2*delay {
		err := op()
		_, isStore := errors.AsType[storeError](err)
		refused, _ := errors.AsType[*statusError](err)
		isFinal := isStore || errors.Is(err, filestore.ErrTooLarge) || errors.Is(err, errWorkerReset) || errors.Is(err, comfy.ErrInterrupted) ||
			refused != nil && (refused.status == http.StatusNotFound || refused.status == http.StatusBadRequest)
		if err == nil || isFinal || attempt == maxCopyAttempts {
			return err
		}
		if _, isGone, _ := r.connection(); isGone {
			return err
		}
		if err := r.pause(ctx, delay); err != nil {
			return err
		}
	}
}

// storeResult stores one file of the worker under a new name like wanted. A full store evicts old files first.
// beside is the stored result that it accompanies, or zero.
func (r *run) storeResult(ctx context.Context, theirs, wanted, beside file) (ours file, err error) {
	store := r.pool.store
	for err = blobstore.ErrExists; errors.Is(err, blobstore.ErrExists); {
		err = store.RetryWhenFull(ctx, func() (size int64, err error) {
			if ours, err = store.Claim(ctx, wanted, beside); err != nil {
				return 0, storeError{err}
			}
			r.holds = append(r.holds, store.Hold(ours))
			if size, err = r.copyResult(ctx, theirs, ours); err != nil {
				store.Release(ours)
			}
			return size, err
		})
	}
	return ours, err
}

// copyResult copies the worker's file into the store, and returns its size in bytes, or -1 if that is unknown.
func (r *run) copyResult(storeCtx context.Context, theirs, ours file) (int64, error) {
	c := r.copier()
	ctx, stalled, end := c.transfer(storeCtx)
	defer end()
	resp, err := r.api.view(ctx, theirs)
	if err != nil {
		return -1, cmp.Or(context.Cause(ctx), err)
	}
	defer resp.Body.Close()
	if err := r.checkSameProcess(ctx); err != nil {
		return -1, cmp.Or(context.Cause(ctx), err)
	}
	if resp.StatusCode != http.StatusOK {
		return -1, &statusError{"/api/view", resp.StatusCode, nil}
	}
	var body io.Reader = resp.Body
	if resp.ContentLength < 0 && resp.ProtoMajor < 2 && !slices.Contains(resp.TransferEncoding, "chunked") && !resp.Uncompressed {
		body = &unframedReader{r: body, checkEnd: func(size int64) error { return r.checkSize(ctx, theirs, size) }}
	}
	source := &watchedReader{r: &progressReader{body, stalled, r.pool.cfg.Silence}}
	content, size, isEdited := io.Reader(source), resp.ContentLength, false
	if r.isAdopted || r.rerun != nil || r.isRenamed {
		var removed int64
		if content, removed = restoreMetadata(source); removed > 0 && size >= 0 {
			size -= removed
		}
		isEdited = removed > 0
	}
	if source.err == nil {
		err = r.pool.store.Put(storeCtx, ours, r.prompt.Owner, r.prompt.ID, content, size) // the store has its own timeout
	}
	if size < 0 && errors.Is(err, blobstore.ErrFull) { // the size decides whether eviction can help
		_, _ = io.CopyN(io.Discard, source, r.pool.cfg.Storage) //nolint:errcheck // source.err has it
		size = source.read
	}
	switch {
	case source.err != nil:
		return size, cmp.Or(context.Cause(ctx), source.err)
	case errors.Is(err, filestore.ErrTooLarge) || errors.Is(err, blobstore.ErrExists):
		return size, err
	case err != nil:
		return size, storeError{err}
	}
	if record := r.pool.store.CachedRecord(ours); record != nil {
		seen := workerCopy{digest: record.Digest}
		if !isEdited {
			seen.etag = resp.Header.Get("Etag")
		}
		c.remember(theirs, seen)
	}
	return size, nil
}

// checkSameProcess returns errWorkerReset unless the worker's process is the one that ran the prompt. A new
// process may have used the result's name again. An unbroken socket proves it, and so does knowing the prompt.
func (r *run) checkSameProcess(ctx context.Context) error {
	if live, _, session := r.connection(); live && session == r.postedIn && !r.isAdopted {
		return nil
	}
	q, err := r.api.queue(ctx)
	if err != nil || q.has(r.promptID()) {
		return err
	}
	if _, ok, err := r.api.history(ctx, r.promptID()); err != nil || ok {
		return err
	}
	return errWorkerReset
}

// unframedReader reads a response that ends with its connection, so that a truncation looks like the end.
type unframedReader struct {
	r        io.Reader
	size     int64
	checkEnd func(size int64) error
}

func (u *unframedReader) Read(p []byte) (int, error) {
	n, err := u.r.Read(p)
	if u.size += int64(n); errors.Is(err, io.EOF) {
		err = cmp.Or(u.checkEnd(u.size), err)
	}
	return n, err
}

// checkSize returns io.ErrUnexpectedEOF if the worker's file has more than size bytes.
func (r *run) checkSize(ctx context.Context, theirs file, size int64) error {
	resp, err := r.api.viewRange(ctx, theirs, comfy.View{Range: fmt.Sprintf("bytes=%d-", size)})
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusRequestedRangeNotSatisfiable:
		return nil
	case http.StatusOK: // a proxy that ignores ranges
		if again, err := io.Copy(io.Discard, resp.Body); err != nil || again == size {
			return err
		}
	}
	return io.ErrUnexpectedEOF
}

// deliverMessage sends a message to the sink. An "executed" message must have the last collected output.
func (r *run) deliverMessage(m comfy.Message) {
	if m.Type != "executed" {
		r.sink.Text(m)
		return
	}
	isDiscarded := false
	m.OnDiscard = func() { isDiscarded = true }
	if r.sink.Text(m); isDiscarded {
		return
	}
	for _, f := range r.collected {
		delete(r.undelivered, f)
	}
}

// releaseResults ends the holds of a finished run. Its undelivered results need no download, because no client has
// their names.
func (r *run) releaseResults() {
	for f := range r.undelivered {
		r.pool.store.Abandon(f, r.prompt.ID)
	}
	for _, release := range r.holds {
		release()
	}
	r.holds = nil
}

// signature identifies the computation of a node: its class and inputs, and those of all nodes that it depends
// on. Like the key of ComfyUI's cache, it ignores node ids and the order of inputs. It is empty for an unknown node.
func (g graph) signature(id string) string { return g.computeSignature(id, map[string]string{}) }

// computeSignature returns the signature of a node, and adds it to known.
func (g graph) computeSignature(id string, known map[string]string) string {
	n, exists := g.nodes[id]
	if signature, isKnown := known[id]; isKnown || !exists {
		return signature
	}
	known[id] = "" // ends a cycle
	hash := sha256.New()
	fmt.Fprintf(hash, "%q", n.class)
	for _, name := range slices.Sorted(slices.Values(n.inputs.Names())) {
		value, _ := n.inputs.Get(name)
		if from, slot, isLink := parseLink(value); isLink {
			fmt.Fprintf(hash, " %q<%x/%d", name, g.computeSignature(from, known), slot)
		} else {
			fmt.Fprintf(hash, " %q=%s", name, value)
		}
	}
	known[id] = string(hash.Sum(nil))
	return known[id]
}

// uncached returns g with the given nodes changed, so that a worker runs them again.
func (g graph) uncached(ids []string) graph {
	if len(ids) == 0 {
		return g
	}
	g = g.clone()
	for _, id := range ids {
		if n, ok := g.nodes[id]; ok {
			n.inputs = n.inputs.With(rerunInput, quote(rand.Text()))
			g.nodes[id] = n
		}
	}
	return g
}
