// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The values of StreamStatus.State.
const (
	Loading    = "loading"
	Running    = "running"
	Recovering = "recovering"
	Ended      = "ended"
	Failed     = "failed"
)

const (
	maxNotices = 8
	rateChunks = 16 // number of latest chunks that give the frame rate
)

// reporter maintains a stream's status. It is safe for concurrent use.
type reporter struct {
	onChange func() // set before the first update; called without mu

	mu          sync.Mutex
	status      *pb.StreamStatus
	recovering  int // number of caches that are being restored
	began       time.Time
	decodedAt   []time.Time // of the latest chunks
	chunkFrames int         // video frames
}

// update changes the status under the lock, and reports a new state, prompt or notice.
func (r *reporter) update(change func(*pb.StreamStatus)) {
	r.mu.Lock()
	s := r.status
	state, promptFrame, notices := s.State, s.PromptFrame, s.Notices
	change(s)
	hasChanged := s.State != state || s.PromptFrame != promptFrame || !slices.Equal(s.Notices, notices)
	r.mu.Unlock()
	if hasChanged {
		r.onChange()
	}
}

func (r *reporter) addNotice(text string) {
	r.update(func(s *pb.StreamStatus) {
		if !slices.Contains(s.Notices, text) {
			s.Notices = append(s.Notices[max(0, len(s.Notices)+1-maxNotices):], text)
		}
	})
}

// markChanged records that the video may differ from an undisturbed one, beginning with a latent frame.
func (r *reporter) markChanged(latentFrame int, why string) {
	frame := videoFrame(latentFrame)
	r.update(func(s *pb.StreamStatus) {
		if s.ChangedFromFrame == nil || frame < *s.ChangedFromFrame {
			s.ChangedFromFrame = &frame
		}
	})
	r.addNotice(fmt.Sprintf("%s, which changes the frames from frame %d on", why, frame))
}

// beginRecovery enters the state Recovering. It lasts until a chunk is decoded after all recoveries have ended.
func (r *reporter) beginRecovery() (end func()) {
	r.update(func(s *pb.StreamStatus) {
		if r.recovering++; s.State != Recovering {
			s.State = Recovering
			s.Recoveries++
		}
	})
	return func() { r.update(func(*pb.StreamStatus) { r.recovering-- }) }
}

func (r *reporter) isRecovering() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.status.State == Recovering
}

func (r *reporter) recordLoaded(now time.Time) {
	r.update(func(s *pb.StreamStatus) { s.State, r.began = Running, now })
}

func (r *reporter) recordDecoded(now time.Time) {
	r.update(func(s *pb.StreamStatus) {
		if len(r.decodedAt) == 0 {
			s.FirstFrameSeconds = now.Sub(r.began).Seconds()
		}
		if r.recovering == 0 {
			s.State = Running
		}
		r.decodedAt = append(r.decodedAt[max(0, len(r.decodedAt)-rateChunks):], now)
	})
}

// snapshot returns a copy of the status. Its frame rate falls while the next chunk is overdue.
func (r *reporter) snapshot(now time.Time) *pb.StreamStatus {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := proto.CloneOf(r.status)
	if n := len(r.decodedAt) - 1; n > 0 {
		span := r.decodedAt[n].Sub(r.decodedAt[0])
		if s.State == Running || s.State == Recovering {
			span = max(span, now.Sub(r.decodedAt[1]))
		}
		s.Fps = float64(n*r.chunkFrames) / max(span, time.Microsecond).Seconds()
	} else if s.State == Ended && s.FirstFrameSeconds > 0 { // the video had only one chunk
		s.Fps = float64(s.Frames) / s.FirstFrameSeconds
	}
	return s
}
