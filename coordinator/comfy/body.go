// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/coordinator/farm/schedule"
)

// parallelReads is the number of blobs that one request reads at a time.
const parallelReads = 16

// body is the large part of a queued prompt. It is immutable.
type body struct {
	prompt *Prompt
	shown  jsontext.Value // the graph, as queue and history show it
	extra  jsontext.Value // extra_data without secrets
	// failure is why the prompt cannot be given to a worker, or nil.
	failure *PromptError
}

// storedBody is the document of a body.
type storedBody struct {
	Prompt Prompt         `json:"prompt"`
	Shown  jsontext.Value `json:"shown,omitzero"` // nil: equal to the prompt's graph
	Extra  jsontext.Value `json:"extra"`
}

// lenientJSON accepts what Python's JSON parser accepts in a prompt, and keeps its bytes.
func lenientJSON() json.Options {
	return json.JoinOptions(jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true), jsontext.PreserveRawStrings(true))
}

// newEntry returns the entry of a validated prompt.
func newEntry(b *body, number jsontext.Value, created time.Time) *entry {
	p := b.prompt
	e := &entry{
		id: p.ID, number: number, order: numberOrder(number), created: created, fileOwner: p.Owner,
		workflow: workflowID(b.extra), files: namedFiles(p), work: schedule.Describe(p.Graph),
	}
	e.demand = demandKey(p, e.files)
	e.size = int64(len(p.Graph) + len(p.ExtraData) + len(b.extra) + len(p.ID) + 1024) // and a round sum for the rest
	if len(b.shown) != len(p.Graph) {
		e.size += int64(len(b.shown))
	}
	e.body.Store(b)
	return e
}

// workflowID returns the id of the workflow in extra_data, or nil.
func workflowID(extra jsontext.Value) jsontext.Value {
	at := extra
	for _, name := range []string{"extra_pnginfo", "workflow", "id"} {
		o, err := readObject(at)
		if err != nil {
			return nil
		}
		if at, _ = o.Get(name); at == nil {
			return nil
		}
	}
	return bytes.Clone(at)
}

// usesPaidService reports whether a prompt has a key of a paid service and a node that receives it.
// The front end sends the key with every prompt of a user who is signed in.
func (s *Server) usesPaidService(p *Prompt, extra *object) bool {
	hasKey := slices.ContainsFunc(Secrets(), func(name string) bool {
		key, _ := asText(firstOf(extra, name))
		return key != ""
	})
	return hasKey && (p.IsUnchecked || slices.ContainsFunc(p.Classes, func(class string) bool {
		return bytes.Contains(s.cat.Info(class), []byte(`_COMFY_ORG"`)) // the type of a hidden input
	}))
}

// storeBody writes the body of a new entry to the blob store, without keys of paid services.
func (s *storage) storeBody(ctx context.Context, e *entry) error {
	b := e.body.Load()
	stored := storedBody{Prompt: *b.prompt, Extra: b.extra}
	if !bytes.Equal(b.shown, b.prompt.Graph) {
		stored.Shown = b.shown
	}
	stored.Prompt.ExtraData = nil // derived from Extra, which has no secrets
	document, err := json.Marshal(stored, lenientJSON())
	if err != nil {
		return fmt.Errorf("encode prompt %s: %w", e.id, err)
	}
	e.digest, err = s.putDocument(ctx, s.bodyFolder, document)
	return err
}

// loadBody returns the body of an entry and caches it. d.mu must not be held. An error is temporary:
// a lost blob gives an empty prompt that fails when its turn comes.
func (d *driver) loadBody(ctx context.Context, e *entry) (*body, error) {
	if b := e.body.Load(); b != nil {
		return b, nil
	}
	if e.batch != "" { // It is cheap to make again, so it is not cached.
		return d.batches.expand(ctx, e)
	}
	b, err := d.readBody(ctx, e)
	switch {
	case errors.Is(err, documents.ErrLost):
		b = lostBody(e, err)
	case err != nil:
		return nil, fmt.Errorf("read prompt %s: %w", e.id, err)
	default:
		d.demands.learnFiles(e.demand, b.prompt)
	}
	e.body.Store(b)
	return b, nil
}

func (s *storage) readBody(ctx context.Context, e *entry) (*body, error) {
	document, err := s.bodyFolder.Get(ctx, e.digest)
	if err != nil {
		return nil, err
	}
	var stored storedBody
	if err := json.Unmarshal(document, &stored, lenientJSON()); err != nil {
		return nil, fmt.Errorf("its body is %w: %w", documents.ErrLost, err)
	}
	b := &body{prompt: &stored.Prompt, shown: stored.Shown, extra: stored.Extra}
	if b.shown == nil {
		b.shown = b.prompt.Graph
	}
	b.prompt.ExtraData = []byte(b.extra)
	if e.needsKey {
		b.failure = errKeyNotStored()
	}
	return b, nil
}

func errKeyNotStored() *PromptError {
	return &PromptError{Type: "KeyNotStored", Message: "The coordinator restarted, and it never stores keys of paid services. Send the prompt again."}
}

// lostBody stands in for a body that cannot be read any more. An adopted run still stores its results,
// so it has their owner.
func lostBody(e *entry, cause error) *body {
	nothing := jsontext.Value("{}")
	return &body{
		prompt: &Prompt{ID: e.id, Graph: []byte(nothing), Owner: e.fileOwner}, shown: nothing, extra: nothing,
		failure: &PromptError{Type: "PromptLost", Message: fmt.Sprintf("The stored prompt cannot be read: %v. Send it again.", cause)},
	}
}

// item returns a prompt as GET /queue lists it.
func (e *entry) item(b *body) jsontext.Value { return bytes.Join(e.itemPieces(b), nil) }

func (e *entry) itemPieces(b *body) pieces {
	return listPieces(e.number, text(e.id), b.shown, b.extra, encode(b.prompt.Outputs))
}

// listedBodies returns the bodies of entries for a listing. A prompt whose body cannot be read is listed without
// nodes, so that its client can still find and delete it. d.mu must not be held.
func (d *driver) listedBodies(ctx context.Context, entries []*entry) ([]*body, error) {
	out := make([]*body, len(entries))
	withoutBody := func(i int, err error) { out[i] = lostBody(entries[i], err) }
	d.mu.Lock()
	unreadable := maps.Clone(d.queue.unreadable)
	d.mu.Unlock()
	var unread []int
	for i, e := range entries {
		if b := e.body.Load(); b != nil {
			out[i] = b
		} else if err := unreadable[e]; err != nil {
			withoutBody(i, err)
		} else {
			unread = append(unread, i)
		}
	}
	return out, d.readEach(ctx, unread, func(ctx context.Context, i int) (err error) {
		out[i], err = d.loadBody(ctx, entries[i])
		return err
	}, withoutBody)
}
