// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streams

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/streamer"
	"github.com/distorch/distorch/model/taehv"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// idleTimeout is how long a stream runs while no viewer reads it.
	idleTimeout = time.Minute
	// minBufferedFrames is how far a viewer may lag without losing frames, unless two chunks are longer.
	minBufferedFrames = 16
)

// The causes with which a stream ends, besides errShutdown and the sampler's errors.
var (
	errCompleted    = errors.New("all frames are made")
	errStopped      = errors.New("stopped on request")
	errRecorderLeft = errors.New("the viewer that recorded it has left")
	errAbandoned    = fmt.Errorf("no viewer has read it for %.0f s", idleTimeout.Seconds())
)

// HasEnded reports whether a status is its stream's last one.
func HasEnded(s *pb.StreamStatus) bool {
	return s.GetState() == streamer.Ended || s.GetState() == streamer.Failed
}

// hideEnd makes an ended status a running one, because clients take the end as their last event.
func hideEnd(s *pb.StreamStatus) {
	if HasEnded(s) {
		s.State, s.Error = streamer.Running, ""
	}
}

// chunkFrames returns the number of video frames that a sampler makes at once.
func chunkFrames(spec *pb.StreamSpec) int { return taehv.FramesPerLatent * int(spec.GetChunk()) }

// stream is a sampler and a buffer of its latest frames, which all viewers share.
type stream struct {
	name, client string
	ctx          context.Context
	cancel       context.CancelCauseFunc
	done         chan struct{} // closed when last is set
	expiry       *time.Timer   // guarded by Registry.mu

	promptMu     sync.Mutex
	cancelPrompt context.CancelCauseFunc // of the latest call of applyPrompt

	mu         sync.Mutex // never held while the sampler is called, because the sampler calls back
	sampler    Sampler    // nil after the end, which frees its replay log
	last       *pb.StreamStatus
	changed    chan struct{} // closed and replaced when a viewer has something new to read
	revision   int           // counts the changes of the status
	frames     []*Frame
	evicted    int // the number of frames before frames[0]
	viewers    uint32
	idle       *time.Timer // nil unless the sampler runs
	isRecorded bool        // frames are kept until the recording viewer has read them
	recorder   *Viewer
	recorded   chan struct{} // signals that the recording viewer has read a frame
}

func newStream(ctx context.Context, client string, req *pb.StartStreamRequest) *stream {
	s := &stream{
		name: req.Spec.Name, client: client, isRecorded: req.Record, cancelPrompt: func(error) {},
		done: make(chan struct{}), changed: make(chan struct{}), recorded: make(chan struct{}, 1),
	}
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	return s
}

// update changes the stream under its lock, and wakes the viewers.
func (s *stream) update(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change()
	close(s.changed)
	s.changed = make(chan struct{})
}

// sample runs and closes the sampler, and returns the last status.
func (s *stream) sample() *pb.StreamStatus {
	s.update(func() { s.idle = time.AfterFunc(idleTimeout, func() { s.cancel(errAbandoned) }) })
	capacity := max(minBufferedFrames, 2*chunkFrames(s.sampler.Status().GetSpec()))
	err := s.sampler.Run(s.ctx, func(f *pb.StreamFrame) { s.publish(f, capacity) }, func() { s.update(func() { s.revision++ }) })
	s.cancel(cmp.Or(err, errCompleted))
	last := s.sampler.Status()
	s.sampler.Close()
	s.update(func() {
		s.idle.Stop()
		describeEnd(last, context.Cause(s.ctx), s.isRecorded)
		s.sampler, s.idle, s.last = nil, nil, last
		s.releaseFrames()
		close(s.done)
	})
	return last
}

// describeEnd sets the state of a last status. An abandoned recording fails, because it is incomplete.
func describeEnd(last *pb.StreamStatus, cause error, isRecorded bool) {
	last.State, last.Error = streamer.Ended, ""
	switch {
	case errors.Is(cause, errCompleted), errors.Is(cause, errStopped):
	case errors.Is(cause, errAbandoned) && isRecorded:
		last.State, last.Error = streamer.Failed, fmt.Sprintf("the stream was stopped, because %v; keep reading a recording, or write it to a file", cause)
	case errors.Is(cause, errAbandoned), errors.Is(cause, errRecorderLeft):
		last.Notices = append(last.Notices, fmt.Sprintf("the stream was stopped, because %v", cause))
	default:
		last.State, last.Error = streamer.Failed, status.Convert(cause).Message()
	}
}

// publish appends a frame. It waits only if that would evict a frame that the recording still needs.
func (s *stream) publish(f *pb.StreamFrame, capacity int) {
	for s.unrecordedFrames() >= capacity && s.ctx.Err() == nil {
		select {
		case <-s.recorded:
		case <-s.ctx.Done():
		}
	}
	if s.ctx.Err() == nil {
		s.update(func() {
			s.frames = append(s.frames, newFrame(f))
			s.keepLatest(capacity)
		})
	}
}

func (s *stream) unrecordedFrames() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case !s.isRecorded:
		return 0
	case s.recorder == nil:
		return len(s.frames)
	}
	return s.evicted + len(s.frames) - s.recorder.next
}

// keepLatest evicts all but n frames. The caller holds s.mu.
func (s *stream) keepLatest(n int) {
	excess := max(len(s.frames)-n, 0)
	s.frames, s.evicted = slices.Delete(s.frames, 0, excess), s.evicted+excess
}

// releaseFrames keeps only the last frame of an ended stream, once no viewer needs more. The caller holds s.mu.
func (s *stream) releaseFrames() {
	if s.last != nil && s.viewers == 0 && !s.isRecorded {
		s.keepLatest(1)
	}
}

func (s *stream) hasEnded() bool { return s.currentSampler() == nil }

func (s *stream) currentSampler() Sampler {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sampler
}

// status returns a copy of the status. It reports the end only when the memory and the name are free.
func (s *stream) status() *pb.StreamStatus {
	s.mu.Lock()
	sampler, current, viewers := s.sampler, proto.CloneOf(s.last), s.viewers
	s.mu.Unlock()
	if sampler != nil {
		current = sampler.Status()
		hideEnd(current)
	}
	current.Client, current.Viewers = s.client, viewers
	return current
}
