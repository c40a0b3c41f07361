// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/coder/websocket"

	"github.com/distorch/distorch/coordinator/farm/pyjson"
)

const (
	// A socket that does not read is dropped when this much waits for it.
	maxBacklogBytes  = 32 << 20
	maxBacklogFrames = 8192
	// From this many waiting frames on, a status replaces the one that waits last.
	laggingFrames = 16
	// writeTime is how long one frame may take.
	writeTime = 30 * time.Second
	// maxClientFrame bounds what a client sends: feature flags.
	maxClientFrame = 1 << 20
)

// socket is one WebSocket: a queue of frames and the goroutine that writes them.
type socket struct {
	id     string
	giveUp context.CancelFunc // ends the connection, a write that hangs too
	flags  clientFlags        // guarded by the hub, as left
	left   bool

	// The hub's lock guards these too.
	executing []byte // the last "executing" message, or nil
	isInNode  bool   // that message names a node

	mu      sync.Mutex
	waiting []frame
	bytes   int
	dropped bool
	wake    chan struct{} // holds one
}

func newSocket(id string, giveUp context.CancelFunc) *socket {
	return &socket{id: id, giveUp: giveUp, wake: make(chan struct{}, 1)}
}

// clientFlags are the optional forms of frames that a client has asked for.
type clientFlags struct {
	previewMetadata bool // previews are event 4
	textMetadata    bool // progress texts have the prompt id
}

// queue adds a frame in the client's form. Several prompts run at once, so an unlabelled frame may need its
// "executing" message again. The hub's lock is held.
func (s *socket) queue(f frame) {
	if f.promptID != "" && s.flags.textMetadata {
		f = f.withPromptID()
	}
	switch {
	case f.isExecuting:
		s.executing, s.isInNode = f.data, !f.endsPrompt
	case !f.isUnlabelled:
	case f.origin == nil && s.isInNode: // the client would take it for a frame of its own prompt
		return
	case f.origin != nil && s.executing != nil && !bytes.Equal(f.origin, s.executing):
		s.queue(frame{data: f.origin, isExecuting: true})
	}
	s.push(f)
}

// push appends a frame to the backlog, or drops the socket if that is full.
func (s *socket) push(f frame) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dropped {
		return
	}
	last := len(s.waiting) - 1
	if f.status && len(s.waiting) >= laggingFrames && s.waiting[last].status {
		s.bytes += len(f.data) - len(s.waiting[last].data)
		s.waiting[last] = f
		return
	}
	s.waiting = append(s.waiting, f)
	s.bytes += len(f.data)
	if s.bytes > maxBacklogBytes || len(s.waiting) > maxBacklogFrames {
		s.dropped, s.waiting, s.bytes = true, nil, 0
		s.giveUp()
	}
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// take is all that waits; ok is false when the socket was given up.
func (s *socket) take() (frames []frame, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	frames, s.waiting, s.bytes = s.waiting, nil, 0
	return frames, !s.dropped
}

// write sends what is queued until the connection or ctx ends.
func (s *socket) write(ctx context.Context, c *websocket.Conn) {
	for {
		frames, ok := s.take()
		if !ok {
			return
		}
		for _, f := range frames {
			kind := websocket.MessageText
			if f.binary {
				kind = websocket.MessageBinary
			}
			if writeFrame(ctx, c, kind, f.data) != nil {
				return
			}
		}
		if len(frames) > 0 {
			continue
		}
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
		}
	}
}

func writeFrame(ctx context.Context, c *websocket.Conn, kind websocket.MessageType, data []byte) error {
	ctx, cancel := context.WithTimeout(ctx, writeTime)
	defer cancel()
	if kind == websocket.MessageText {
		data = pyjson.Restore(data)
	}
	return c.Write(ctx, kind, data)
}

// serveSocket is GET /ws.
func (s *Server) serveSocket(w http.ResponseWriter, r *http.Request) {
	if !s.sockets.TryAcquire(1) {
		http.Error(w, "too many WebSocket connections; close some", http.StatusServiceUnavailable)
		return
	}
	defer s.sockets.Release(1)
	s.open.Add(1) // the HTTP server does not wait for it
	defer s.open.Done()
	id := query(r).Get("clientId")
	if id == "" {
		var b [16]byte
		_, _ = rand.Read(b[:]) // never fails
		id = hex.EncodeToString(b[:])
	}
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	k := newSocket(id, cancel)
	// It joins before the answer, since a client may queue a prompt as soon as it
	// has that and misses none of its frames.
	old := s.joinSocket(k)
	// Where the page comes from was checked before the request came here.
	c, err := websocket.Accept(w, r, &websocket.AcceptOptions{InsecureSkipVerify: true, CompressionMode: websocket.CompressionDisabled})
	if err != nil { // Accept has answered
		s.hub.leave(k, old)
		return
	}
	defer s.hub.leave(k, nil)
	defer func() { _ = c.CloseNow() }()
	c.SetReadLimit(maxClientFrame)
	written := make(chan struct{})
	go func() {
		defer close(written)
		defer cancel() // ends the reader
		k.write(ctx, c)
		_ = c.CloseNow()
	}()
	s.readSocket(ctx, c, k)
	cancel()
	<-written
}

// joinSocket lets a socket in with the frames that a new one gets, at one point of
// the queue's history.
func (d *driver) joinSocket(k *socket) (old *socket) {
	d.mu.Lock()
	defer d.mu.Unlock()
	first := []frame{statusFrame(d.queue.remaining(), k.id)}
	own := slices.DeleteFunc(slices.Clone(d.queue.running), func(e *entry) bool { return !e.hasClient || e.client != k.id || e.node == "" })
	if k.isInNode = len(own) > 0; k.isInNode {
		f := textFrame("executing", fields("node", own[len(own)-1].node).JSON())
		f.isExecuting = len(own) > 1 // with one prompt, no frame needs it again
		first = append(first, f)
	}
	return d.hub.join(k, first...)
}

// readSocket reads what the client says, of which only feature_flags in its first
// frame means anything.
func (s *Server) readSocket(ctx context.Context, c *websocket.Conn, k *socket) {
	for first := true; ; first = false {
		kind, data, err := c.Read(ctx)
		if err != nil {
			return
		}
		if !first || kind != websocket.MessageText {
			continue
		}
		var m struct {
			Type string         `json:"type"`
			Data map[string]any `json:"data"`
		}
		if json.Unmarshal(data, &m) != nil || m.Type != "feature_flags" {
			continue
		}
		var flags clientFlags
		flags.previewMetadata, _ = m.Data[previewMetadataFlag].(bool)
		flags.textMetadata, _ = m.Data[textMetadataFlag].(bool)
		s.hub.setFlags(k, flags, textFrame("feature_flags", s.features()))
	}
}
