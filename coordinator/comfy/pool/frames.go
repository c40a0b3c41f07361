// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
)

// eventPreviewMetadata is the binary event of a preview that names its prompt.
const eventPreviewMetadata = 4

// relayFrame forwards a frame to the sink if it belongs to this prompt.
func (r *run) relayFrame(ctx context.Context, f frame) error {
	if f.binary {
		if body, ok := r.rewriteBinary(f.body); ok {
			r.sink.Binary(body)
		}
		return nil
	}
	var m comfy.Message
	if err := json.Unmarshal(pyjson.Escape(f.body), &m); err != nil {
		// Node packs may send any text. Only a lost output of this prompt matters.
		if bytes.Contains(f.body, []byte(`"executed"`)) && bytes.Contains(f.body, quote(r.promptID())) {
			r.outputError = err
		}
		return nil
	}
	return r.relayMessage(ctx, m)
}

// relayMessage forwards a text frame with the client's prompt and node ids. For the last frame it returns the run's
// outcome.
func (r *run) relayMessage(ctx context.Context, m comfy.Message) error {
	if m.Type == "status" {
		r.noteStatus(m.Data)
		return nil
	}
	if !isPromptMessage(m.Type) {
		return r.relayPackMessage(ctx, m)
	}
	data, ok := asObject(m.Data)
	id := r.promptID()
	if !ok || id == "" || data.Text("prompt_id") != id {
		return nil
	}
	r.started = true
	if slices.Contains([]string{"execution_success", "execution_error", "execution_interrupted"}, m.Type) && !r.isConcluding && r.mayHaveMissed() {
		r.quiet = quietPolls // the worker's history has the missed outputs, so the run ends from there
		return nil
	}
	node := data.Text("node")
	switch m.Type {
	case "execution_start":
		if r.noteStart(data); r.isRetry {
			return nil
		}
	case "execution_success":
		if err := r.judgeSuccess(ctx); err != nil {
			return err
		}
	case "execution_error":
		var err error
		if data, err = r.judgeNodeError(data); err != nil {
			return err
		}
	case "progress":
		step, _ := data.Get("value")
		r.reached = position{node, string(step)}
	case "executing":
		r.reached = position{node: node}
		if node == "" { // the prompt has ended, and its final message was missed
			return r.pollPrompt(ctx)
		}
	case "execution_cached":
		r.markCached(data)
		if r.isRetry {
			return nil
		}
	case "executed":
		if r.isContinuation() && !r.knowsCached && !r.isConcluding { // frames were missed, so the history decides
			return nil
		}
		if r.isDelivered(node) {
			r.delivered[node], r.hasOutput[node] = true, true
			return nil
		}
		output, err := r.collect(ctx, data)
		if errors.Is(err, errStaleOutput) { // the other nodes finish first
			return nil
		}
		if err != nil {
			return err
		}
		data = data.With("output", output)
		r.delivered[node], r.hasOutput[node], m.IsContinued = true, true, r.isContinuation()
	}
	data = r.alias.apply(m.Type, data)
	m.Data = restoreNames(bytes.ReplaceAll(data.JSON(), quote(id), quote(r.prompt.ID)))
	r.deliverMessage(m)
	switch m.Type {
	case "execution_success":
		return errDone
	case "execution_interrupted":
		return comfy.ErrInterrupted
	case "execution_error":
		return promptError(data)
	}
	return nil
}

// isDelivered reports whether the client has the output of a node. In a continuation, a node that runs again has a
// further output.
func (r *run) isDelivered(node string) bool {
	hasOutput := r.hasOutput[node] || r.isAdopted && r.journal.IsDelivered(node)
	return r.delivered[node] || hasOutput && (!r.isContinuation() || r.cached[node])
}

// judgeNodeError returns the data of an execution_error for the client, or an error if the prompt is to run again.
func (r *run) judgeNodeError(data *object) (*object, error) {
	text := data.Text("exception_message")
	cause := failureCauses[data.Text("exception_type")]
	if err := r.findRetry(cause, text); err != nil {
		return nil, err
	}
	if isResourceFailure(data.Text("exception_type")) {
		if err := r.passOn(promptError(data)); err != nil {
			return nil, err
		}
	}
	if r.alias.usesPackLoader && cause.needsLocalModel {
		return data.With("exception_message", quote(withWorkerAdvice(text, cause))), nil
	}
	return data, nil
}

// restoreNames returns a message's data with the client's names of files.
func restoreNames(data []byte) []byte {
	if bytes.Contains(data, []byte(relocatedFolder)) || bytes.Contains(data, []byte(dotSeparator)) || bytes.Contains(data, []byte(workerTagStart)) {
		return relocation.ReplaceAll(data, nil)
	}
	return data
}

func promptError(data *object) error {
	out := &comfy.PromptError{
		Node: data.Text("node_id"), NodeType: data.Text("node_type"),
		Type: data.Text("exception_type"), Message: data.Text("exception_message"),
	}
	raw, _ := data.Get("traceback")
	lines, _ := asList(raw)
	for _, l := range lines {
		s, _ := asText(l)
		out.Traceback = append(out.Traceback, s)
	}
	return out
}

// rewriteBinary returns a binary frame with the client's ids in its metadata, and reports whether to forward it. A frame
// without metadata does not name its prompt. It is forwarded, because the worker sends this socket only the frames of
// the pool's own prompts.
func (r *run) rewriteBinary(body []byte) ([]byte, bool) {
	if len(body) < 8 || !r.started {
		return nil, false
	}
	if binary.BigEndian.Uint32(body) != eventPreviewMetadata {
		return body, true
	}
	n := binary.BigEndian.Uint32(body[4:])
	if uint64(n) > uint64(len(body)-8) {
		return nil, false
	}
	data, ok := asObject(body[8 : 8+n])
	if !ok || data.Text("prompt_id") != r.promptID() {
		return nil, false
	}
	data = r.alias.apply("progress", data.With("prompt_id", quote(r.prompt.ID)))
	meta := data.JSON()
	out := make([]byte, 0, 8+len(meta)+len(body)-8-int(n))
	out = binary.BigEndian.AppendUint32(out, eventPreviewMetadata)
	out = binary.BigEndian.AppendUint32(out, uint32(len(meta)))
	return append(append(out, meta...), body[8+n:]...), true
}

// aliases describes how the nodes of the worker's prompt differ from the client's.
type aliases struct {
	added          map[string]string // by the id of an added node: the client's node that it stands for
	classes        map[string]string // by the id of a replaced node: its class in the client's prompt
	usesPackLoader bool              // a loader of the node pack replaces one of the client's
	hasPlacement   bool              // such a loader carries the client's placement settings
	hasOwnFiles    bool              // the worker has its own file for every replaced loader
}

// apply returns a message's data with the client's node ids and classes.
func (a aliases) apply(kind string, data *object) *object {
	if len(a.added) == 0 && len(a.classes) == 0 {
		return data
	}
	id := data.Text("node_id")
	if of, ok := a.added[id]; ok {
		id = of
	}
	for _, name := range []string{"node", "display_node", "node_id", "display_node_id", "real_node_id"} {
		if of, ok := a.added[data.Text(name)]; ok {
			data = data.With(name, quote(of))
		}
	}
	switch kind {
	case "execution_error", "execution_interrupted":
		if class, ok := a.classes[id]; ok {
			data = data.With("node_type", quote(class))
		}
		data = a.omitAdded(data, "executed")
		return a.omitAdded(data, "current_outputs")
	case "execution_cached":
		return a.omitAdded(data, "nodes")
	case "progress_state":
		raw, _ := data.Get("nodes")
		nodes, ok := asObject(raw)
		if !ok {
			return data
		}
		nodes = nodes.Filter(func(id string) bool { _, added := a.added[id]; return !added })
		return data.With("nodes", nodes.JSON())
	}
	return data
}

// omitAdded removes the added nodes from the list with the given name.
func (a aliases) omitAdded(data *object, name string) *object {
	raw, _ := data.Get(name)
	list, ok := asList(raw)
	if !ok {
		return data
	}
	kept := []json.RawMessage{}
	for _, v := range list {
		s, _ := asText(v)
		if _, added := a.added[s]; !added {
			kept = append(kept, v)
		}
	}
	if len(kept) == len(list) {
		return data
	}
	pruned, err := json.Marshal(kept)
	if err != nil {
		return data
	}
	return data.With(name, pruned)
}

// findRetry returns the error that triggers a retry of a failed prompt, or nil if a retry cannot help.
func (r *run) findRetry(cause failureCause, text string) error {
	switch {
	case cause.needsLine || cause.isUnreachable:
		return &workerFault{err: errors.New(strings.TrimSpace(text)), needsLine: cause.needsLine}
	case r.alias.hasPlacement && cause.isFirstStep:
		return errUnplaced
	case r.alias.usesPackLoader && r.alias.hasOwnFiles && cause.needsLocalModel:
		return errRefused
	}
	return nil
}
