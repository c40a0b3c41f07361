// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/coordinator/comfy"
)

// frameMerger makes the frames of a prompt's parts look like those of one ComfyUI.
type frameMerger struct {
	mu   sync.Mutex // also serialises the calls of sink
	sink comfy.Sink

	hasStarted bool
	current    *partRun        // sent the last "executing" message
	cached     []string        // nil until the first execution_cached
	started    map[string]bool // nodes that have begun to run
	finished   []string        // started nodes that have finished
	delivered  map[string]bool // nodes whose outputs the client has
	states     object          // the nodes of progress_state
}

func newFrameMerger(sink comfy.Sink) *frameMerger {
	return &frameMerger{sink: sink, started: map[string]bool{}, delivered: map[string]bool{}, finished: []string{}}
}

// ReportStall implements comfy.Sink.
func (r *partRun) ReportStall(err error) { r.frames.sink.ReportStall(err) }

// Binary implements comfy.Sink. Clients assign a frame by the last "executing" message, so it repeats the part's own.
func (r *partRun) Binary(frame []byte) {
	f := r.frames
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.current != r && r.executing != nil {
		f.current = r
		f.sink.Text(*r.executing)
	}
	f.sink.Binary(frame)
}

// Text implements comfy.Sink. It holds back the part's last frame and drops those of added nodes.
func (r *partRun) Text(m comfy.Message) {
	data, _ := asObject(m.Data)
	f, node := r.frames, data.Text("node")
	f.mu.Lock()
	defer f.mu.Unlock()
	if _, isAdded := r.added[node]; isAdded {
		if m.Type == "executed" {
			r.noteValue(node, data)
		}
		return
	}
	switch m.Type {
	case "execution_success", "execution_error", "execution_interrupted":
		r.end = &m
		return
	case "execution_start":
		if f.hasStarted {
			return
		}
		f.hasStarted = true
	case "execution_cached":
		if !f.mergeCached(r, data) {
			return
		}
		m.Data = data.With("nodes", textList(f.cached)).JSON()
	case "progress_state":
		f.mergeStates(r, data)
		m.Data = data.With("nodes", f.states.JSON()).JSON()
	case "executing":
		f.started[node], f.current, r.executing = true, r, &m
	case "executed":
		if f.delivered[node] && !m.IsContinued {
			m.Discard()
			return
		}
		f.delivered[node] = true
	}
	f.sink.Text(m)
}

// noteValue records the file that a sendClass node has written.
func (r *partRun) noteValue(node string, executed *object) {
	raw, _ := executed.Get("output")
	output, _ := asObject(raw)
	raw, _ = output.Get(valuesOutput)
	items, _ := asList(raw)
	if v, isSend := r.sends[node]; isSend && len(items) > 0 {
		item, _ := asObject(items[0])
		r.reported[v] = file{Name: item.Text("filename"), Subfolder: strings.ReplaceAll(item.Text("subfolder"), `\`, "/"), Type: cmp.Or(item.Text("type"), kindTemp)}
	}
}

// mergeCached adds a part's cached nodes to the list, and reports whether the client needs the list.
// A node that an earlier part has run is not cached from the client's point of view.
func (f *frameMerger) mergeCached(part *partRun, data *object) bool {
	isNews := f.cached == nil
	if isNews {
		f.cached = []string{}
	}
	raw, _ := data.Get("nodes")
	nodes, _ := asList(raw)
	for _, n := range nodes {
		if id, _ := asText(n); slices.Contains(part.Nodes, id) && !f.started[id] && !slices.Contains(f.cached, id) {
			f.cached, isNews = append(f.cached, id), true
		}
	}
	return isNews
}

// mergeStates records the progress of a part's nodes.
func (f *frameMerger) mergeStates(part *partRun, data *object) {
	raw, _ := data.Get("nodes")
	nodes, _ := asObject(raw)
	for _, n := range nodes.Members() {
		if _, isAdded := part.added[n.Name]; isAdded {
			continue
		}
		f.states.Set(n.Name, n.Value)
		if f.started[n.Name] && !slices.Contains(f.finished, n.Name) {
			if state, _ := asObject(n.Value); state.Text("state") == "finished" {
				f.finished = append(f.finished, n.Name)
			}
		}
	}
}

// finish sends the last frame of the part that has ended the prompt. Without one, the server
// makes the frame from Run's error.
func (f *frameMerger) finish(part *partRun) {
	if part.end == nil || part.end.Type == "execution_success" && part.err != nil {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	m := *part.end
	if m.Type != "execution_success" {
		data, _ := asObject(m.Data)
		id, class := part.clientNode(data.Text("node_id"), data.Text("node_type"))
		if id != data.Text("node_id") && m.Type == "execution_error" {
			data = data.With("current_inputs", []byte("{}"))
		}
		data = data.With("node_id", quote(id)).With("node_type", quote(class)).With("executed", textList(f.finished))
		m.Data = aliases{added: part.added}.omitAdded(data, "current_outputs").JSON()
	}
	f.sink.Text(m)
}

func textList(items []string) json.RawMessage {
	raw, err := json.Marshal(items)
	if err != nil {
		return json.RawMessage("[]")
	}
	return raw
}
