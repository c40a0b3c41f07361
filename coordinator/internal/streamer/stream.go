// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/taehv"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxPromptBytes bounds the conditionings in a commit log.
const maxPromptBytes = 512 << 20

// Stream is one video. Its methods are safe for concurrent use.
type Stream struct {
	cfg      *Config
	backend  Backend
	report   *reporter
	prompt   atomic.Pointer[Prompt] // for the next chunk
	samplers []*cache
	decoder  *cache
}

// New returns a stream that has not begun.
func New(cfg *Config, backend Backend) *Stream {
	spec, chunk := cfg.Spec, int(cfg.Spec.Chunk)
	s := &Stream{cfg: cfg, backend: backend}
	s.report = &reporter{
		chunkFrames: chunk * taehv.FramesPerLatent,
		status:      &pb.StreamStatus{Spec: spec, State: Loading, Prompt: cfg.text, PlaybackFps: cfg.model.Rate, Notices: slices.Clone(cfg.notices)},
	}
	s.prompt.Store(cfg.prompt)
	for i := range cfg.Caches() {
		name := "the model"
		if spec.StepPipeline {
			name = fmt.Sprint("step ", i+1)
		}
		c := s.newCache(name, modelGeometry(int(spec.GetSink()), int(spec.Window), chunk, cfg.model.Blocks), func(l Layout) string { return l.Samplers[i] })
		c.isQuick = cfg.IsQuick()
		c.log.onlyQuick = c.isQuick && !spec.Standby
		s.samplers = append(s.samplers, c)
	}
	s.decoder = s.newCache("the decoder", geometry{window: 1, chunk: chunk, exactDepth: ceilDiv(taehv.ReplayFrames, chunk)}, func(l Layout) string { return l.Decoder })
	return s
}

// SetPrompt sets the prompt of all chunks that have not begun. It needs a context. Errors are gRPC's.
func (s *Stream) SetPrompt(p *pb.StreamPrompt) error {
	prompt, err := s.cfg.checkPrompt(p)
	if err != nil {
		return err
	}
	if s.samplers[0].promptBytes() > maxPromptBytes {
		return status.Errorf(codes.ResourceExhausted, "the prompts that a replay needs exceed %d MiB; change the prompt less often, or use the quick replay", maxPromptBytes>>20)
	}
	s.prompt.Store(prompt)
	return nil
}

// Status returns a copy of the status, without the client and the viewers.
func (s *Stream) Status() *pb.StreamStatus {
	out, l := s.report.snapshot(time.Now()), s.backend.Layout()
	out.Machines, out.ForecastFps, out.Notices = s.backend.Machines(), l.ForecastFPS, append(out.Notices, l.Notes...)
	if l.IsWaiting && out.State == Running {
		out.State = Recovering
	}
	return out
}

// Close frees the stream's deployments. Call it after Run, or instead of it.
func (s *Stream) Close() { s.backend.Close() }

// Run makes the video. It returns nil after the last frame or when ctx ends. Call it only once.
// onFrame gets the frames in order and may keep them. Sampling waits while it blocks.
// onChange is called from several goroutines, after each new state, prompt or notice.
func (s *Stream) Run(ctx context.Context, onFrame func(*pb.StreamFrame), onChange func()) error {
	s.report.onChange = onChange
	if err := s.run(ctx, onFrame); err != nil && ctx.Err() == nil {
		s.report.update(func(st *pb.StreamStatus) { st.State, st.Error = Failed, status.Convert(err).Message() })
		return err
	}
	s.report.update(func(st *pb.StreamStatus) { st.State = Ended })
	return nil
}

// run connects one goroutine for each cache of the model, one that decodes and one that delivers.
func (s *Stream) run(ctx context.Context, onFrame func(*pb.StreamFrame)) error {
	if s.prompt.Load() == nil {
		return errNoConditioning
	}
	if err := s.backend.Load(ctx); err != nil {
		return err
	}
	s.report.recordLoaded(time.Now())
	g, ctx := errgroup.WithContext(ctx)
	chunks := s.newChunks(ctx)
	for i := range s.samplers {
		in, out := chunks, make(chan chunk)
		g.Go(func() error { defer close(out); return s.sample(ctx, i, in, out) })
		chunks = receiveAll(out)
	}
	standby, stopStandby := context.WithCancel(ctx)
	defer stopStandby()
	if s.cfg.Spec.Standby {
		g.Go(func() error { s.samplers[0].followWithStandby(standby); return nil })
	}
	decoded := make(chan []float32)
	g.Go(func() error { defer close(decoded); return s.decode(ctx, chunks, decoded) })
	g.Go(func() error { defer stopStandby(); return s.deliver(ctx, decoded, onFrame) })
	return g.Wait()
}
