// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streams

import (
	"context"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// maxViewersPerStream is below the 128 connections of one address, so that it can still stop the stream.
	maxViewersPerStream = 120
	// maxViewers leaves more than half of the endpoint's connections to forwards.
	maxViewers     = 2 * maxViewersPerStream
	statusInterval = time.Second
)

// Event has either a frame or a status.
type Event struct {
	Frame  *Frame
	Status *pb.StreamStatus
}

// Viewer reads one stream, from one goroutine.
type Viewer struct {
	registry  *Registry
	stream    *stream
	next      int // the position of its next frame; guarded by stream.mu
	revision  int // of the last status that it read
	statusDue time.Time
	isAtEnd   bool
	wasStatus bool // its last event was a status
}

// Watch returns a viewer that begins at the latest frame, and skips frames when it lags. A recording
// viewer gets every frame instead. The caller must call Close.
func (r *Registry) Watch(ctx context.Context, client, name string, records bool) (*Viewer, error) {
	s, err := r.find(ctx, client, name)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	v := &Viewer{registry: r, stream: s, next: s.evicted + max(len(s.frames)-1, 0)}
	switch {
	case records && s.recorder != nil:
		return nil, status.Errorf(codes.FailedPrecondition, "only one viewer can record stream %s; watch it without recording", name)
	case records && !s.isRecorded:
		return nil, status.Errorf(codes.FailedPrecondition, "stream %s was not started for recording; watch it without recording, or start another", name)
	case records:
		s.recorder, v.next = v, 0
	case s.viewers >= maxViewersPerStream:
		return nil, status.Errorf(codes.ResourceExhausted, "stream %s already has %d viewers, which is the limit; close one", name, maxViewersPerStream)
	case r.viewers >= maxViewers:
		return nil, status.Errorf(codes.ResourceExhausted, "this coordinator's streams already have %d viewers, which is the limit; close one", maxViewers)
	}
	r.viewers++
	s.viewers++
	return v, nil
}

// Next waits for the next event. A status comes first, at every change, and at least once a second.
// The status of the end follows the last frame, and then Next returns io.EOF.
func (v *Viewer) Next(ctx context.Context) (Event, error) {
	for ctx.Err() == nil {
		if v.isAtEnd {
			return Event{}, io.EOF
		}
		frame, changed := v.poll()
		switch {
		case frame != nil:
			return Event{Frame: frame}, nil
		case changed == nil:
			return Event{Status: v.status()}, nil
		}
		select {
		case <-changed:
		case <-time.After(time.Until(v.statusDue)):
		case <-ctx.Done():
		}
	}
	return Event{}, status.FromContextError(ctx.Err()).Err()
}

// poll returns the next frame, or a channel to wait on, or neither if a status is due.
func (v *Viewer) poll() (*Frame, <-chan struct{}) {
	s := v.stream
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.idle != nil && (!s.isRecorded || s.recorder == v) { // other viewers cannot advance a stalled recording
		s.idle.Reset(idleTimeout)
	}
	end, now := s.evicted+len(s.frames), time.Now()
	v.isAtEnd = s.last != nil && v.next == end
	isStatusDue := v.revision != s.revision || !now.Before(v.statusDue)
	switch {
	case v.isAtEnd, isStatusDue && (!v.wasStatus || v.next == end): // a very slow viewer must get frames too
		v.revision, v.statusDue, v.wasStatus = s.revision, now.Add(statusInterval), true
		return nil, nil
	case v.next == end:
		return nil, s.changed
	case v.next < s.evicted:
		v.next = end - 1
	}
	frame := s.frames[v.next-s.evicted]
	v.next, v.wasStatus = v.next+1, false
	if s.recorder == v {
		select {
		case s.recorded <- struct{}{}:
		default:
		}
	}
	return frame, nil
}

// status returns the stream's status, which does not report the end before the viewer has reached it.
func (v *Viewer) status() *pb.StreamStatus {
	current := v.stream.status()
	if !v.isAtEnd {
		hideEnd(current)
	}
	return current
}

// Close ends the viewer. The recording viewer ends its stream too.
func (v *Viewer) Close() {
	r, s := v.registry, v.stream
	r.mu.Lock()
	defer r.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	r.viewers--
	s.viewers--
	if s.recorder == v {
		s.isRecorded = false
		s.cancel(errRecorderLeft)
	}
	s.releaseFrames()
}
