// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"strings"
	"sync"

	"github.com/distorch/distorch/coordinator/comfy/internal/batchstore"
	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/store/records"
)

const (
	maxCachedDefinitionBytes = 64 << 20
	maxResultTextBytes       = 16 << 10
	maxParameterBytes        = 200 // of a value in the queue's listings
	maxResultTexts           = 16
)

// errDefinitionLost means that the blob of a batch is missing or damaged.
var errDefinitionLost = errors.New("the batch's definition is lost")

// batches connects the stored batches to the queue. A batch's prompt is an ordinary entry whose body is
// made from the batch's definition.
type batches struct {
	store *batchstore.Store
	files FileStore
	// control is held while a batch is created, changed or fed into the queue. It is taken before driver.mu.
	control sync.Mutex
	wake    chan struct{} // holds one

	mu          sync.Mutex // guards the fields below
	definitions map[string]*batchDefinition
	cachedBytes int
	withKeys    map[string]json.RawMessage // extra_data with keys of paid services, by batch; never stored
	problems    map[string]string          // why a batch's prompts cannot be queued
	crashes     map[string]int             // prompts in a row that failed with lost workers, by batch
}

// newBatches returns the batches of a server.
func newBatches(s *Server) *batches {
	write := func(changes ...records.Change) error { return s.writer.Submit(changes...).Wait() }
	return &batches{
		files: s.files,
		store: batchstore.New(write, s.blobs), wake: make(chan struct{}, 1),
		definitions: map[string]*batchDefinition{}, withKeys: map[string]json.RawMessage{}, problems: map[string]string{},
		crashes: map[string]int{},
	}
}

func (b *batches) wakeUp() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// restoreBatches reads the batches of an earlier server. It must run before the restored entries can start.
func (r *batchRunner) restoreBatches(ctx context.Context, restored []*entry) error {
	if err := r.batches.store.Load(ctx, r.records); errors.Is(err, batchstore.ErrDamaged) {
		r.log.Error("skipping batches whose records are damaged; a backup may have them", "error", err)
	} else if err != nil {
		return err
	}
	for _, e := range restored {
		r.batches.store.SetQueued(e.batch, true, e.index)
		if header, _ := r.batches.store.Header(e.batch); e.interruptedAtRetry != nil && *e.interruptedAtRetry < header.Retries {
			r.batches.store.SetFromBeforeRetry(e.batch, e.index)
		}
	}
	for _, status := range r.batches.store.Statuses() {
		r.applyPause(status.ID)
		if status.Waiting > 0 {
			r.pins[status.ID] = false
			r.demands.retain(batchPin(status.ID, nil), false)
		}
	}
	return nil
}

// applyPause holds back or releases the waiting prompts of a batch, according to its record.
func (r *batchRunner) applyPause(id string) {
	header, _ := r.batches.store.Header(id)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.queue.hold(id, header.IsPaused)
	r.wakeUp()
}

// definition returns the definition of a batch, from a bounded cache or from the blob store.
func (b *batches) definition(ctx context.Context, id string) (*batchDefinition, error) {
	b.mu.Lock()
	d := b.definitions[id]
	b.mu.Unlock()
	if d != nil {
		return d, nil
	}
	document, err := b.store.Definition(ctx, id)
	if err != nil && !errors.Is(err, blobstore.ErrNotFound) && !errors.Is(err, batchstore.ErrDamaged) {
		return nil, err
	}
	d = &batchDefinition{}
	if err == nil {
		err = jsonv2.Unmarshal(document, d, lenientJSON())
	}
	if err == nil {
		d.variations, err = batch.NewVariations(d.Seeds, d.Axes, batch.MaxPrompts)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w; run `distorch comfy batches delete %s` and submit the batch again", errDefinitionLost, err, id)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.cachedBytes += len(document); b.cachedBytes > maxCachedDefinitionBytes {
		clear(b.definitions)
		b.cachedBytes = len(document)
	}
	b.definitions[id] = d
	return d, nil
}

// describeParameters returns the varied values of a batch's prompt. It does no I/O, so it returns nil if
// the definition is not cached. driver.mu may be held.
func (b *batches) describeParameters(id string, index int) (described []queueview.Parameter) {
	b.mu.Lock()
	d := b.definitions[id]
	b.mu.Unlock()
	if d == nil {
		return nil
	}
	for _, p := range d.variations.Parameters(index) {
		value, isText := asText(p.Value)
		if !isText {
			value = string(pyjson.Restore(p.Value))
		}
		described = append(described, queueview.Parameter{Name: p.Name, Text: plaintext.Truncate(value, maxParameterBytes, "…")})
	}
	return described
}

// expand returns the body of a batch's entry. An error is temporary.
func (b *batches) expand(ctx context.Context, e *entry) (*body, error) {
	d, err := b.definition(ctx, e.batch)
	if errors.Is(err, errDefinitionLost) {
		return lostBody(e, err), nil
	}
	if err != nil {
		return nil, fmt.Errorf("read batch %s: %w", e.batch, err)
	}
	b.mu.Lock()
	withKeys := b.withKeys[e.batch]
	b.mu.Unlock()
	return d.body(e.index, e.id, withKeys)
}

// recordEnd stores the outcome of a batch's prompt, before the entry's record is deleted. It is
// idempotent, and does nothing for an entry outside a batch.
func (b *batches) recordEnd(ctx context.Context, e *entry, r *record) error {
	if e.batch == "" {
		return nil
	}
	outcome, output := batch.Done, collectOutput(r.outputs)
	output.PromptID, output.Seconds = e.id, float64(max(r.job.duration(), 0))/1000
	switch r.job.status {
	case jobCancelled:
		outcome = batch.Cancelled
	case jobFailed:
		outcome, output.Error, output.Files = batch.Failed, describeFailure(r.job.failure), nil
	}
	b.addDigests(ctx, output.Files, e.fileOwner)
	err := b.files.RetryWhenFull(ctx, maxResultTexts*maxResultTextBytes, func() error { return b.store.End(ctx, e.batch, outcome, output, e.index) })
	if errors.Is(err, batchstore.ErrOutputRefused) { // Waiting for this blob would hold the worker. A failed prompt can be retried.
		outcome, err = batch.Failed, b.store.EndWithoutOutput(e.batch, batch.Failed, e.index)
	}
	if err == nil && outcome == batch.Failed { // the batch lists no file of a failed prompt
		b.files.AbandonResults(e.id)
	}
	return err
}

// addDigests sets the digest and the size of each stored file, so that a client can verify its download.
// A node can list any name, so the result of a token gets neither for another client's file.
func (b *batches) addDigests(ctx context.Context, files []batch.File, owner string) {
	for i, f := range files {
		ref, err := NewFileRef(f.Type, f.Subfolder, f.Name)
		if err != nil {
			continue
		}
		if stored, err := b.files.Stat(ctx, ref); err == nil && (owner == "" || stored.IsUsableBy(owner)) {
			files[i].Digest, files[i].Size = stored.Digest, stored.Size
		}
	}
}

// recordWithdrawal marks the prompts of batches among entries as cancelled, so that they are not queued again.
func (b *batches) recordWithdrawal(entries []*entry) error {
	indexes := map[string][]int{}
	for _, e := range entries {
		if e.batch != "" {
			indexes[e.batch] = append(indexes[e.batch], e.index)
		}
	}
	for id, some := range indexes {
		if err := b.store.End(context.Background(), id, batch.Cancelled, batch.Output{}, some...); err != nil {
			return err
		}
	}
	return nil
}

// clearQueue withdraws all waiting prompts and returns their number. It also cancels the prompts of
// batches that are not yet in the queue.
func (r *batchRunner) clearQueue(ctx context.Context) (int, error) {
	b := r.batches
	b.control.Lock()
	defer b.control.Unlock()
	for _, status := range b.store.Statuses() {
		if err := b.store.End(ctx, status.ID, batch.Cancelled, batch.Output{}, b.store.Unqueued(status.ID, status.Total)...); err != nil {
			return 0, err
		}
	}
	return r.withdrawWhere(func(*entry) bool { return true })
}

// collectOutput returns the files and texts in a prompt's outputs. Temporary previews are included only
// if the workflow saves no file.
func collectOutput(outputs jsontext.Value) (output batch.Output) {
	nodes, err := readObject(outputs)
	if err != nil {
		return output
	}
	var previews []batch.File
	eachOutput(nodes, func(node, kind string, item jsontext.Value) jsontext.Value {
		file := batch.File{Type: "output"}
		err := json.Unmarshal(asFile(item), &file)
		file.Node, file.Digest, file.Size = node, "", 0 // Only the file store is trusted with these.
		switch content, isText := asText(item); {
		case err == nil && file.Name != "" && file.Type == "output":
			output.Files = append(output.Files, file)
		case err == nil && file.Name != "" && file.Type == "temp":
			previews = append(previews, file)
		case isText && kind == "text" && len(output.Texts) < maxResultTexts:
			output.Texts = append(output.Texts, plaintext.Truncate(content, maxResultTextBytes, "…"))
		}
		return item
	})
	if output.Files == nil {
		output.Files = previews
	}
	return output
}

// describeFailure returns the node and the message of an execution_error.
func describeFailure(failure jsontext.Value) string {
	e := &PromptError{Message: plaintext.Truncate(strings.TrimSpace(failureText(failure)), 2000, "…")}
	if o, err := readObject(failure); err == nil {
		e.Node, _ = asText(firstOf(o, "node_id"))
		e.NodeType, _ = asText(firstOf(o, "node_type"))
	}
	return e.Error()
}
