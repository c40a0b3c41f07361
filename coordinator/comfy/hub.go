// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/binary"
	"encoding/json"
	"encoding/json/jsontext"
	"slices"
	"sync"
)

// frame is one message of a socket.
type frame struct {
	binary     bool
	status     bool // a status that a later one replaces
	isProgress bool // a later frame makes it obsolete
	data       []byte
	promptID   string // of a progress text, or ""

	isExecuting bool // an "executing" message
	endsPrompt  bool // such a message with a null node
	// isUnlabelled marks a binary frame that names no prompt. Clients assign it by the last "executing" message.
	isUnlabelled bool
	origin       []byte // the "executing" message of the node that sent such a frame, or nil
}

// withPromptID returns a progress text whose prompt id precedes its node id.
func (f frame) withPromptID() frame {
	head := binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, eventText), uint32(len(f.promptID)))
	f.data, f.isUnlabelled = slices.Concat(head, []byte(f.promptID), f.data[4:]), false
	return f
}

// textFrame writes type first: clients look at the first bytes.
func textFrame(kind string, data jsontext.Value) frame {
	b := append([]byte(`{"type":`), text(kind)...)
	b = append(append(b, `,"data":`...), data...)
	return frame{data: append(b, '}'), isProgress: kind == "progress" || kind == "progress_state", isExecuting: kind == "executing"}
}

// statusFrame is the queue's length, with the client's id on connecting.
func statusFrame(remaining int, sid string) frame {
	data := fields("status", fields("exec_info", fields("queue_remaining", remaining)))
	if sid != "" {
		data.Set("sid", text(sid))
	}
	f := textFrame("status", data.JSON())
	f.status = sid == ""
	return f
}

// Bounds of hub.missed.
const (
	maxMissedBytes  = 32 << 20             // for all clients
	maxMissedFrames = maxBacklogFrames / 2 // for each client
)

// hub has the sockets by client id. Its methods queue frames and do not wait.
type hub struct {
	mu      sync.Mutex
	sockets map[string]*socket
	logs    map[string]bool // clients that want logs

	// missed holds the frames for clients of restored prompts that have not reconnected yet.
	missed      map[string][]frame
	missedBytes int
}

func newHub() *hub {
	return &hub{sockets: map[string]*socket{}, logs: map[string]bool{}, missed: map[string][]frame{}}
}

// join makes s the socket of its client, with the frames that it begins with. An
// older socket of the same client, which it returns, stays open and gets nothing more.
func (h *hub) join(s *socket, first ...frame) (old *socket) {
	h.mu.Lock()
	defer h.mu.Unlock()
	old = h.sockets[s.id]
	for _, f := range first {
		s.queue(f)
	}
	for _, f := range h.missed[s.id] {
		h.missedBytes -= len(f.data)
		s.queue(f)
	}
	delete(h.missed, s.id)
	h.sockets[s.id] = s
	return old
}

// expect keeps a client's frames until it connects. A restart has closed its socket, and its
// prompt may end before it is back.
func (h *hub) expect(client string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, ok := h.missed[client]; !ok {
		h.missed[client] = nil
	}
}

// forgetMissed stops waiting for the expected clients.
func (h *hub) forgetMissed() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.missed, h.missedBytes = map[string][]frame{}, 0
}

// leave forgets s. An older socket of the client may take its place again.
func (h *hub) leave(s, old *socket) {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.sockets[s.id] != s:
	case old != nil && !old.left:
		h.sockets[s.id] = old
	default:
		delete(h.sockets, s.id)
		delete(h.logs, s.id)
	}
	s.left = true
}

func (h *hub) send(client string, f frame) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if s := h.sockets[client]; s != nil {
		s.queue(f)
		return
	}
	missed, isExpected := h.missed[client]
	if isExpected && !f.binary && !f.isProgress && len(missed) < maxMissedFrames && h.missedBytes+len(f.data) <= maxMissedBytes {
		h.missed[client] = append(missed, f)
		h.missedBytes += len(f.data)
	}
}

func (h *hub) broadcast(f frame) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, s := range h.sockets {
		s.queue(f)
	}
}

// describes says whether a client takes previews that say which node they are of.
func (h *hub) describes(client string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := h.sockets[client]
	return s != nil && s.flags.previewMetadata
}

// setFlags records a client's feature flags, and queues the reply. All later frames follow those flags.
func (h *hub) setFlags(s *socket, flags clientFlags, reply frame) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s.flags = flags
	s.queue(reply)
}

func (h *hub) subscribeLogs(client string, on bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, known := h.sockets[client]; on && known {
		h.logs[client] = true
		return
	}
	delete(h.logs, client)
}

func (h *hub) log(e logEntry) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.logs) == 0 {
		return
	}
	entries, err := json.Marshal([]logEntry{e})
	if err != nil {
		return
	}
	f := textFrame("logs", fields("entries", jsontext.Value(entries), "size", nil).JSON())
	for client := range h.logs {
		if s := h.sockets[client]; s != nil {
			s.queue(f)
		}
	}
}
