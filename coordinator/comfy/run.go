// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"encoding/binary"
	"encoding/json/jsontext"
	"maps"
	"slices"
	"time"
)

// run is a prompt's time on a worker: it relays the frames and keeps what history
// shows. One goroutine uses it.
type run struct {
	d      *driver
	e      *entry
	body   *body
	worker string

	outcome error   // set when the lease's Run has returned
	record  *record // set while the outcome is stored

	messages []jsontext.Value // [type, data] of execution_...
	outputs  *object          // by node
	seen     map[string]bool  // types of messages
	isTold   map[string]bool  // nodes whose output this run has delivered
	meta     *object          // by node
	nodes    map[string]nodeState
	node     string // that runs
	began    int64  // ms
	ended    string // the type of the frame that said how it ended
	at       int64  // ms
	failure  jsontext.Value
	endFrame jsontext.Value // data of the frame that ended it, held back until the outcome is durable

	questions  []question      // changed under driver.mu
	isPeriodic map[string]bool // by type of message; see noteQuestion

	cachedMetadata *object // nil until metadata has read it

	preview   []byte // waits for the progress frame of its step
	executing []byte // the last "executing" message for the client, or nil
}

// nodeState is what progress_state says of a node besides its progress.
type nodeState struct {
	display, real string
	parent        jsontext.Value
}

func newRun(d *driver, e *entry, b *body) *run {
	return &run{
		d: d, e: e, body: b, outputs: &object{}, meta: &object{},
		nodes: map[string]nodeState{}, seen: map[string]bool{}, isTold: map[string]bool{}, isPeriodic: map[string]bool{},
	}
}

// keepDelivered adds the outputs of an earlier server to the history. An adopted lease does not
// deliver them again.
func (r *run) keepDelivered() {
	for _, node := range slices.Sorted(maps.Keys(r.e.delivered)) {
		r.keepOutput(r.e.delivered[node].message)
	}
}

// update calls change under the lock that guards the entry's progress.
func (r *run) update(change func()) {
	r.d.mu.Lock()
	defer r.d.mu.Unlock()
	change()
}

// Events of binary frames.
const (
	eventPreview         = 1 // u32 format, picture
	eventText            = 3 // u32 length, node id, text
	eventPreviewDescribe = 4 // u32 length, JSON, picture
)

// Formats of eventPreview.
const (
	formatJPEG = 1
	formatPNG  = 2
)

// Text is Sink's.
func (r *run) Text(m Message) {
	data, err := compact(m.Data)
	if err != nil {
		r.d.log.Warn("worker sent a frame that is not JSON", "type", m.Type, "prompt_id", r.e.id)
		return
	}
	o, err := readObject(data)
	if err != nil {
		o = &object{}
	}
	r.observeFrame(m.Type, data)
	r.noteQuestion(m)
	switch m.Type {
	case "status":
		return
	case "executing":
		node, _ := o.Get("node")
		if node.Kind() != '"' {
			return // the end, which is said when history has the prompt
		}
		display, _ := o.Get("display_node")
		r.setNode(node, display)
	case "progress":
		if node := firstOf(o, "node"); r.executing == nil && r.e.hasClient { // an adopted run has missed its node's start
			r.executing = textFrame("executing", r.addMetadata(fields("node", node, "display_node", node, "prompt_id", r.e.id).JSON())).data
		}
	case "progress_state":
		r.states(o)
	case "executed":
		if m.IsContinued {
			o = r.extendDelivered(o)
		} else if r.toldBefore(o) {
			m.Discard()
			return
		}
		r.keepOutput(o)
		if r.d.saveOutput(r.e, o) != nil {
			return // the next server delivers it
		}
	case "execution_start", "execution_cached":
		r.keepMessage(m.Type, o, data)
	case "execution_success", "execution_error", "execution_interrupted":
		if _, has := o.Get("current_inputs"); has && r.e.needsKey { // they include the key
			o.Set("current_inputs", jsontext.Value("{}"))
			data = o.JSON()
		}
		r.keepMessage(m.Type, o, data)
		return
	}
	r.relay(m.Type, data)
}

// keepMessage adds a frame to the status in the history.
func (r *run) keepMessage(kind string, o *object, data jsontext.Value) {
	if kind == "execution_cached" { // each list of a split prompt includes the earlier ones
		r.messages = slices.DeleteFunc(r.messages, func(m jsontext.Value) bool { return bytes.HasPrefix(m, []byte(`["execution_cached"`)) })
	}
	r.messages = append(r.messages, array(text(kind), data))
	r.seen[kind] = true
	at, _ := o.Get("timestamp")
	switch kind {
	case "execution_start":
		r.began = milliseconds(at)
	case "execution_success", "execution_error", "execution_interrupted":
		r.ended, r.at, r.endFrame = kind, milliseconds(at), data
		if kind == "execution_error" {
			r.failure = data
		}
	}
}

// milliseconds is a timestamp, or 0 of what is none.
func milliseconds(v jsontext.Value) int64 {
	f := numberOrder(v)
	if f < 0 || f > 1<<53 {
		return 0
	}
	return int64(f)
}

func (r *run) setNode(node, display jsontext.Value) {
	r.node, _ = asText(node)
	shown, ok := asText(display)
	if !ok {
		shown = r.node
	}
	r.update(func() { r.e.node = shown })
}

// states reads who a node is, for the meta of its outputs.
func (r *run) states(o *object) {
	nodes, _ := o.Get("nodes")
	all, err := readObject(nodes)
	if err != nil {
		return
	}
	for _, m := range all.Members() {
		if _, known := r.nodes[m.Name]; known {
			continue
		}
		state, err := readObject(m.Value)
		if err != nil {
			continue
		}
		n := nodeState{parent: jsontext.Value("null")}
		display, _ := state.Get("display_node_id")
		n.display, _ = asText(display)
		real, _ := state.Get("real_node_id")
		n.real, _ = asText(real)
		if parent, ok := state.Get("parent_node_id"); ok {
			n.parent = parent
		}
		r.nodes[m.Name] = n
	}
}

// toldBefore reports whether an earlier attempt has delivered a node's output, and keeps that output.
// The client would otherwise receive a second image. A new output is recorded as delivered.
func (r *run) toldBefore(o *object) bool {
	node, _ := o.Get("node")
	id, _ := asText(node)
	if before, ok := r.e.delivered[id]; ok && !r.isTold[id] {
		r.keepOutput(before.message)
		return true
	}
	r.isTold[id] = true
	output := newDeliveredOutput(o)
	r.update(func() { r.d.setDelivered(r.e, id, output) })
	return false
}

func (r *run) keepOutput(o *object) {
	node, _ := o.Get("node")
	id, ok := asText(node)
	output, has := o.Get("output")
	if !ok || !has || output.Kind() != '{' {
		return
	}
	r.outputs.Set(id, output)
	display, _ := o.Get("display_node")
	shown, ok := asText(display)
	if !ok {
		shown = id
	}
	state, known := r.nodes[id]
	if !known {
		state = nodeState{real: id, parent: jsontext.Value("null")}
	}
	r.meta.Set(id, fields("node_id", id, "display_node", shown, "parent_node", state.parent, "real_node_id", state.real).JSON())
}

// relay sends a frame to whom ComfyUI sends it: the client that queued the prompt.
// A prompt without one shows its progress to all and nothing else.
func (r *run) relay(kind string, data jsontext.Value) {
	f := textFrame(kind, r.addMetadata(data))
	if !r.e.hasClient {
		switch kind {
		case "execution_start", "execution_cached", "execution_success", "execution_error", "executing", "executed":
			return
		}
	}
	if kind != "progress" { // A plain preview comes after its step's progress.
		r.flushPreview()
	}
	if r.deliver(f); f.isExecuting {
		r.executing = f.data
	}
	r.flushPreview()
}

// flushPreview sends the preview that waits, if there is one.
func (r *run) flushPreview() {
	if r.preview != nil {
		r.deliver(r.unlabelledFrame(r.preview))
		r.preview = nil
	}
}

// unlabelledFrame returns the frame of a binary event that does not name its prompt.
func (r *run) unlabelledFrame(data []byte) frame {
	return frame{binary: true, data: data, isUnlabelled: true, origin: r.executing}
}

func (r *run) deliver(f frame) {
	if r.e.hasClient {
		r.d.hub.send(r.e.client, f)
		return
	}
	r.d.hub.broadcast(f)
}

// Binary is Sink's.
func (r *run) Binary(data []byte) {
	if len(data) < 8 {
		return
	}
	if binary.BigEndian.Uint32(data) == eventPreviewDescribe && describedBy(data) == nil {
		return
	}
	r.keepPreview(data)
	describes := r.e.hasClient && r.d.hub.describes(r.e.client)
	switch event := binary.BigEndian.Uint32(data); {
	case event == eventPreviewDescribe && !describes:
		r.flushPreview()
		r.preview = plainPreview(data)
	case event == eventPreview && describes:
		r.deliver(r.describedPreview(data))
	case event == eventPreviewDescribe:
		description := describedBy(data)
		r.deliver(r.previewFrame(description, data[8+len(description):]))
	case event == eventText:
		f := r.unlabelledFrame(data)
		f.promptID = r.e.id
		r.deliver(f)
	default:
		r.deliver(r.unlabelledFrame(data))
	}
}

// describedBy is the JSON in an event 4, or nil of a malformed one.
func describedBy(data []byte) jsontext.Value {
	n := uint64(binary.BigEndian.Uint32(data[4:]))
	if n > uint64(len(data)-8) {
		return nil
	}
	v := jsontext.Value(data[8 : 8+n])
	if !v.IsValid() {
		return nil
	}
	return v
}

// plainPreview makes event 1 of a well-formed event 4.
func plainPreview(data []byte) []byte {
	info := describedBy(data)
	format := uint32(formatJPEG)
	if o, err := readObject(info); err == nil {
		kind, _ := o.Get("image_type")
		if s, _ := asText(kind); s == "image/png" {
			format = formatPNG
		}
	}
	out := binary.BigEndian.AppendUint32(nil, eventPreview)
	out = binary.BigEndian.AppendUint32(out, format)
	return append(out, data[8+len(info):]...)
}

// describedPreview makes event 4 of event 1.
func (r *run) describedPreview(data []byte) frame {
	kind := "image/jpeg"
	if binary.BigEndian.Uint32(data[4:]) == formatPNG {
		kind = "image/png"
	}
	state, known := r.nodes[r.node]
	if !known {
		state = nodeState{display: r.node, real: r.node, parent: jsontext.Value("null")}
	}
	info := fields("node_id", r.node, "prompt_id", r.e.id, "display_node_id", state.display,
		"parent_node_id", state.parent, "real_node_id", state.real, "image_type", kind).JSON()
	return r.previewFrame(info, data[8:])
}

// end returns the history entry of the run. It makes up the last frame if the worker sent none.
func (r *run) end(err error) *record {
	now := time.Now().UnixMilli()
	failed, asked := asPromptError(err)
	if err != nil && r.ended == "execution_success" { // The worker succeeded, but the lease failed afterwards.
		r.messages = slices.DeleteFunc(r.messages, func(m jsontext.Value) bool { return bytes.HasPrefix(m, []byte(`["execution_success"`)) })
		r.ended = ""
	}
	switch {
	case r.ended != "":
	case err == nil:
		r.say("execution_success", fields("prompt_id", r.e.id, "timestamp", now))
	case asked:
		r.say("execution_interrupted", fields("prompt_id", r.e.id, "node_id", r.node, "node_type", "", "executed", []string{}, "timestamp", now))
	default:
		r.say("execution_error", fields("prompt_id", r.e.id, "node_id", failed.Node, "node_type", failed.NodeType,
			"executed", []string{}, "exception_message", failed.Message+"\n", "exception_type", failed.Type,
			"traceback", failed.Traceback, "current_inputs", &object{}, "current_outputs", []string{}, "timestamp", now))
	}
	done := r.ended == "execution_success"
	state := "error"
	if done {
		state = "success"
	}
	rec := &record{
		id: r.e.id, item: r.e.item(r.body), outputs: r.outputs.JSON(), meta: r.meta.JSON(),
		status: fields("status_str", state, "completed", done, "messages", r.messages).JSON(),
		job:    r.e.job(jobRunning), isOfBatch: r.e.batch != "",
	}
	rec.job.began, rec.job.ended, rec.job.failure = r.began, r.at, r.failure
	rec.job.summarise(r.outputs)
	switch {
	case done:
		rec.job.status = jobCompleted
	case r.ended == "execution_interrupted":
		rec.job.status = jobCancelled
	default:
		rec.job.status = jobFailed
	}
	return rec
}

func (r *run) say(kind string, o *object) { r.keepMessage(kind, o, o.JSON()) }

// relayEnd sends the frame that ended the run, and a preview that still waits.
func (r *run) relayEnd() {
	r.flushPreview()
	r.relay(r.ended, r.endFrame)
}
