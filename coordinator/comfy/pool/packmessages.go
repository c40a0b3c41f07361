// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// isPromptMessage reports whether ComfyUI's executor sends messages of a type.
func isPromptMessage(kind string) bool {
	return strings.HasPrefix(kind, "execution_") || slices.Contains([]string{"executing", "executed", "progress", "progress_state"}, kind)
}

// isWorkerMessage reports whether messages of a type describe the worker itself, and so concern no client of the farm.
func isWorkerMessage(kind string) bool {
	return slices.Contains([]string{"", "feature_flags", "logs", "agent_status"}, kind) ||
		slices.ContainsFunc([]string{"assets.", "distorch", "cm-"}, func(prefix string) bool { return strings.HasPrefix(kind, prefix) })
}

// relayPackMessage forwards a message of a node pack or of ComfyUI's chat, with the farm's names of files. A worker
// runs one prompt of the pool, so a message since the submission belongs to that prompt, unless it names another one.
func (r *run) relayPackMessage(ctx context.Context, m comfy.Message) error {
	data, _ := asObject(m.Data)
	id, named := r.promptID(), data.Text("prompt_id")
	if isWorkerMessage(m.Type) || id == "" || named != "" && named != id || !r.started && named == "" && r.isBehindForeign() {
		return nil
	}
	if m.Type == "chat.waiting" && clientOf(r.prompt) == "" { // ComfyUI raises this error, but the worker sees the pool's client id
		r.withdraw(ctx)
		return &comfy.PromptError{Node: data.Text("input_node_id"), NodeType: "ChatInput", Type: "ValueError", Message: "Chat Input needs a prompt queued with a client_id"}
	}
	if len(m.Data) == 0 {
		m.Data = json.RawMessage("null")
	}
	stored, err := r.storeValue(ctx, m.Data, outputNode{id: r.reached.node, isMessage: true}, 2)
	if err != nil { // the worker's name could be that of another prompt's file on the farm
		r.worker.log.Warn("cannot store a file of a node pack's message; dropping the message", "prompt_id", r.prompt.ID, "type", m.Type, "error", err)
		return nil
	}
	m.Data, m.Worker = restoreNames(bytes.ReplaceAll(stored, quote(id), quote(r.prompt.ID))), r.Worker()
	r.sink.Text(m)
	return nil
}

// announcedFile is the result that a message has named, with the ETag that the worker's file had before the copy.
type announcedFile struct {
	ours file
	etag string
}

// fetchAnnounced returns the farm's name of an existing file that a message names. An earlier prompt's file keeps the
// name that it has on the farm. The result is zero if the message can keep the worker's name.
func (r *run) fetchAnnounced(ctx context.Context, theirs file, etag string, n outputNode) (ours file, err error) {
	isStored := false
	if seen, _ := r.copier().lastSeen(theirs); etag != "" && seen.etag == etag && !r.isClientsName(theirs) {
		ours, isStored = r.findStored(ctx, theirs, n)
	}
	switch {
	case isStored:
		r.fetched[withSlashes(filestore.PathOf(theirs))] = ours
	case !r.mayHaveWritten(theirs, etag, false):
		return file{}, r.checkUnstoredName(ctx, theirs)
	default:
		if ours, err = r.fetchAndNote(ctx, theirs, n); err != nil {
			return file{}, err
		}
	}
	if etag != "" {
		r.announced[theirs] = announcedFile{ours, etag}
	}
	return ours, nil
}

// checkUnstoredName returns an error if a client would get another file under a worker's name. A name that the client
// has sent is the farm's already.
func (r *run) checkUnstoredName(ctx context.Context, theirs file) error {
	if _, err := filestore.ResultName(theirs); err != nil || theirs.Type == kindInput || r.isClientsName(theirs) {
		return nil //nolint:nilerr // it names no result
	}
	isIssued, err := r.pool.store.CheckIssued(ctx, theirs)
	if err == nil && (isIssued || r.pool.store.Has(theirs)) {
		return fmt.Errorf("%s is no result of this prompt, and names another file on the farm", filestore.PathOf(theirs))
	}
	return err
}

// isBehindForeign reports whether the worker's queue had prompts of other clients at the last poll.
func (r *run) isBehindForeign() bool {
	r.pool.mu.Lock()
	defer r.pool.mu.Unlock()
	return r.worker.foreign > 0
}

// clientOf returns the client id with which a client has queued a prompt, or "".
func clientOf(pr *comfy.Prompt) string {
	extra, _ := asObject(pr.ExtraData)
	return extra.Text("client_id")
}
