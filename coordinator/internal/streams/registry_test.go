// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streams

import (
	"bytes"
	"context"
	"errors"
	"image/jpeg"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/streamer"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const chunkTime = 250 * time.Millisecond

// fakeSampler makes 4 frames per chunkTime. The model "broken" fails after its last frame.
type fakeSampler struct {
	spec   *pb.StreamSpec
	prompt atomic.Pointer[pb.StreamPrompt]
	frames atomic.Uint64
	open   *atomic.Int64
}

func (f *fakeSampler) SetPrompt(p *pb.StreamPrompt) error { f.prompt.Store(p); return nil }
func (f *fakeSampler) Close()                             { f.open.Add(-1) }

func (f *fakeSampler) Status() *pb.StreamStatus {
	return &pb.StreamStatus{Spec: f.spec, State: streamer.Running, Frames: f.frames.Load(), Prompt: f.prompt.Load().GetText()}
}

func (f *fakeSampler) Run(ctx context.Context, onFrame func(*pb.StreamFrame), _ func()) error {
	for f.spec.Frames == 0 || f.frames.Load() < f.spec.Frames {
		select {
		case <-time.After(chunkTime):
		case <-ctx.Done():
			return nil
		}
		for range 4 {
			onFrame(&pb.StreamFrame{Index: f.frames.Add(1) - 1, Width: 2, Height: 1, Rgb: []byte{200, 100, 0, 200, 100, 0}})
		}
	}
	if f.spec.Model == "broken" {
		return status.Error(codes.Unavailable, "no node is left")
	}
	return nil
}

type rig struct {
	*Registry
	t       *testing.T
	open    atomic.Int64 // samplers
	sampler *fakeSampler // the latest
}

// withRig runs a test in virtual time, and checks that it leaves no sampler open.
func withRig(t *testing.T, test func(*testing.T, *rig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t}
		r.Registry = New(Config{
			Open: func(_ context.Context, req *pb.StartStreamRequest) (Sampler, error) {
				r.open.Add(1)
				r.sampler = &fakeSampler{spec: req.Spec, open: &r.open}
				return r.sampler, nil
			},
			EncodeText: func(ctx context.Context, client, encoder, text string) (*pb.Tensor, error) {
				switch text {
				case "slow":
					<-ctx.Done()
				case "refused":
					return nil, status.Error(codes.FailedPrecondition, "no worker")
				}
				return &pb.Tensor{Name: client + " " + encoder + " " + text}, nil
			},
		}, slog.New(slog.DiscardHandler))
		test(t, r)
		r.Close()
		if n := r.open.Load(); n != 0 {
			t.Errorf("%d samplers are open after Close", n)
		}
	})
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func errorOf[T any](_ T, err error) error { return err }

func (r *rig) start(client string, spec *pb.StreamSpec, record bool) (*pb.StreamStatus, error) {
	return r.Start(r.t.Context(), client, &pb.StartStreamRequest{Spec: spec, Prompt: &pb.StreamPrompt{Text: "red up"}, Record: record})
}

func (r *rig) expect(err error, code codes.Code, text string) {
	r.t.Helper()
	if status.Code(err) != code || !strings.Contains(status.Convert(err).Message(), text) {
		r.t.Errorf("got %v, want %v with %q", err, code, text)
	}
}

// drain reads to the end with a pause after each event, and closes the viewer.
func (r *rig) drain(v *Viewer, pause time.Duration) (indices []uint64, last *pb.StreamStatus) {
	defer v.Close()
	for {
		e, err := v.Next(r.t.Context())
		switch {
		case errors.Is(err, io.EOF):
			return indices, last
		case err != nil, HasEnded(last), last == nil && e.Status == nil:
			r.t.Errorf("event %v, %v after the status %v", e, err, last)
			return indices, last
		case e.Frame != nil:
			indices = append(indices, e.Frame.Raw.Index)
		default:
			last = e.Status
		}
		backoff.Sleep(r.t.Context(), pause)
	}
}

func hasNoGap(indices []uint64) bool {
	return len(indices) > 0 && slices.IsSorted(indices) && indices[len(indices)-1] == uint64(len(indices)-1)
}

func TestSlowViewersLoseFramesAndDelayNoOne(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		must(r.start("", &pb.StreamSpec{Name: "a", Frames: 400}, false))
		stalled := must(r.Watch(t.Context(), "", "a", false))
		var viewers sync.WaitGroup
		for i := range 100 {
			v, pause := must(r.Watch(t.Context(), "", "a", false)), time.Duration(i%3)*time.Second
			viewers.Go(func() {
				got, last := r.drain(v, pause)
				if len(got) < 5 || got[0] > 100 || got[len(got)-1] != 399 || !slices.IsSorted(got) || hasNoGap(got) != (pause == 0) || last.State != streamer.Ended {
					t.Errorf("a viewer with pauses of %v got %v and %v", pause, got, last)
				}
			})
		}
		time.Sleep(100*chunkTime + 1)
		if s := r.List("")[0]; s.State != streamer.Ended || s.Frames != 400 {
			t.Errorf("the viewers delayed the stream: %v", s)
		}
		viewers.Wait()
		stalled.Close()
		if n := len(r.byName["a"].frames); n != 1 {
			t.Errorf("the ended stream keeps %d frames", n)
		}
	})
}

func TestLateAndSlowRecorderGetsEveryFrame(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		for _, frames := range []uint64{8, 200} { // the first ends before its recorder arrives
			must(r.start("", &pb.StreamSpec{Name: "a", Model: "broken", Frames: frames}, true))
			time.Sleep(idleTimeout / 2)
			if made := r.List("")[0].Frames; made > minBufferedFrames+1 {
				t.Errorf("%d frames wait for the recorder", made)
			}
			v := must(r.Watch(t.Context(), "", "a", true))
			r.expect(errorOf(r.Watch(t.Context(), "", "a", true)), codes.FailedPrecondition, "only one viewer")
			if got, last := r.drain(v, time.Second); len(got) != int(frames) || !hasNoGap(got) || last.State != streamer.Failed || last.Error != "no node is left" {
				t.Errorf("recorded %v and %v", got, last)
			}
		}
	})
}

func TestAbandonedStreamsAreFreedAndThenForgotten(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		must(r.start("", &pb.StreamSpec{Name: "left"}, true))
		must(r.Watch(t.Context(), "", "left", true)).Close()
		must(r.start("", &pb.StreamSpec{Name: "stalled"}, true))
		recorder := must(r.Watch(t.Context(), "", "stalled", true))
		go r.drain(must(r.Watch(t.Context(), "", "stalled", false)), 0)
		must(r.start("", &pb.StreamSpec{Name: "unwatched"}, false))
		must(r.start("", &pb.StreamSpec{Name: "watched"}, false))
		go r.drain(must(r.Watch(t.Context(), "", "watched", false)), 0)

		time.Sleep(idleTimeout + 1)
		for i, want := range []string{"ended.*has left", "failed.*no viewer", "ended.*no viewer", "running.*"} {
			state, reason, _ := strings.Cut(want, ".*")
			if s := r.List("")[i]; s.State != state || !strings.Contains(s.Error+strings.Join(s.Notices, ""), reason) {
				t.Errorf("got %v, want %s", s, want)
			}
		}
		if got, _ := r.drain(recorder, 0); !hasNoGap(got) || r.open.Load() != 1 {
			t.Errorf("recorded %v, and %d samplers are open", got, r.open.Load())
		}
		time.Sleep(retention)
		if all := r.List(""); len(all) != 1 {
			t.Errorf("still listed: %v", all)
		}
	})
}

func TestNamesOwnersAndOtherCoordinators(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		ctx := t.Context()
		r.cfg.Peers = func(context.Context) map[string][]*pb.StreamStatus {
			return map[string][]*pb.StreamStatus{"den:7801": {{Spec: &pb.StreamSpec{Name: "stream-1"}, Client: "ann"}}}
		}
		if s := must(r.start("ann", nil, false)); s.Spec.Name != "stream-2" || s.Client != "ann" {
			t.Errorf("started %v", s)
		}
		r.expect(errorOf(r.start("", &pb.StreamSpec{Name: "a/b"}, false)), codes.InvalidArgument, `"a/b"`)
		r.expect(errorOf(r.start("", &pb.StreamSpec{Name: "stream-1"}, false)), codes.AlreadyExists, "stream-1")
		r.expect(errorOf(r.start("", &pb.StreamSpec{Name: "stream-2"}, false)), codes.AlreadyExists, "stream-2")
		r.expect(errorOf(r.Stop(ctx, "ann", "stream-1")), codes.FailedPrecondition, "den:7801")
		r.expect(errorOf(r.Stop(ctx, "bob", "stream-1")), codes.NotFound, "stream-1")
		r.expect(errorOf(r.Stop(ctx, "bob", "stream-2")), codes.PermissionDenied, "bob")
		r.expect(errorOf(r.Watch(ctx, "", "stream-2", true)), codes.FailedPrecondition, "not started for recording")
		if s := must(r.Stop(ctx, "ann", "stream-2")); s.State != streamer.Ended || r.open.Load() != 0 || len(r.List("bob")) != 0 {
			t.Errorf("stopped %v", s)
		}
		must(r.start("bob", &pb.StreamSpec{Name: "stream-2"}, false))
		for range 2 * maxStreams { // evicts the first stream-2
			must(r.Stop(ctx, "", must(r.start("", nil, false)).Spec.Name))
			synctest.Wait()
		}
		if len(r.List("bob")) != 1 || len(r.List("")) != maxStreams+1 {
			t.Errorf("listed: %v", r.List(""))
		}
	})
}

func TestLimits(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		for _, client := range []string{"ann", "bob"} {
			for range maxStreamsPerClient {
				must(r.start(client, nil, false))
			}
			r.expect(errorOf(r.start(client, nil, false)), codes.ResourceExhausted, "stop one")
		}
		r.expect(errorOf(r.start("", nil, false)), codes.ResourceExhausted, "16 streams")
		var v *Viewer
		for _, name := range []string{"stream-1", "stream-2"} {
			for range maxViewersPerStream {
				v = must(r.Watch(t.Context(), "", name, false))
			}
			r.expect(errorOf(r.Watch(t.Context(), "", name, false)), codes.ResourceExhausted, "120 viewers")
		}
		r.expect(errorOf(r.Watch(t.Context(), "", "stream-3", false)), codes.ResourceExhausted, "240 viewers")
		v.Close()
		must(r.Watch(t.Context(), "", "stream-2", false))
	})
}

func TestPrompts(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		set := func(name, text string, encoded *pb.Tensor) error {
			return errorOf(r.SetPrompt(t.Context(), "", name, &pb.StreamPrompt{Text: text, Context: encoded}))
		}
		expectTensor := func(name string) {
			t.Helper()
			synctest.Wait()
			if got := r.sampler.prompt.Load().Context.Name; got != name {
				t.Errorf("the sampler has the tensor %q, want %q", got, name)
			}
		}
		r.expect(errorOf(r.Start(t.Context(), "", &pb.StartStreamRequest{})), codes.InvalidArgument, "conditioning file")
		must(r.start("", &pb.StreamSpec{Name: "demo", Model: "stream-demo"}, false))
		r.expect(set("demo", "a cat", nil), codes.InvalidArgument, "one colour")
		r.expect(set("demo", "", nil), codes.InvalidArgument, "empty")
		expectTensor("context")

		must(r.start("ann", &pb.StreamSpec{Name: "a", TextEncoder: "umt5"}, false))
		r.expect(set("a", "refused", nil), codes.FailedPrecondition, "no worker")
		r.expect(set("a", strings.Repeat("x", maxPromptBytes+1), nil), codes.InvalidArgument, "shorten")
		go func() { r.expect(set("a", "slow", nil), codes.Aborted, "later prompt") }()
		expectTensor("ann umt5 red up")
		r.expect(set("a", "refused", &pb.Tensor{Name: "saved"}), codes.OK, "")
		expectTensor("saved")
		must(r.Stop(t.Context(), "", "a"))
		r.expect(set("a", "late", nil), codes.FailedPrecondition, "has ended")
	})
}

func TestCloseReportsTheShutdown(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		must(r.start("", &pb.StreamSpec{Name: "a"}, false))
		v := must(r.Watch(t.Context(), "", "a", false))
		var calls sync.WaitGroup
		calls.Go(func() {
			r.expect(errorOf(r.Start(t.Context(), "", &pb.StartStreamRequest{Prompt: &pb.StreamPrompt{Text: "slow"}})), codes.Unavailable, "being stopped")
		})
		synctest.Wait()
		calls.Go(r.Close)
		if _, last := r.drain(v, 0); last.State != streamer.Failed || last.Error != status.Convert(errShutdown).Message() {
			t.Errorf("last status: %v", last)
		}
		calls.Wait()
		r.expect(errorOf(r.start("", nil, false)), codes.Unavailable, "being stopped")
	})
}

func TestJPEGKeepsColoursAndIsEncodedOnceOnDemand(t *testing.T) {
	f := newFrame(&pb.StreamFrame{Width: 2, Height: 1})
	if _, err := encodeJPEG(f.Raw); err == nil {
		t.Error("a frame without pixels was encoded")
	}
	f.Raw.Rgb = []byte{200, 104, 8, 200, 104, 8}
	first, second := must(f.JPEG()), must(f.JPEG())
	r, g, b, _ := must(jpeg.Decode(bytes.NewReader(first))).At(1, 0).RGBA()
	if &first[0] != &second[0] || r>>12 != 200>>4 || g>>12 != 104>>4 || b>>12 != 0 {
		t.Errorf("colour %d %d %d, encoded at %p and %p", r>>8, g>>8, b>>8, first, second)
	}
}

func TestHeadlineComparesWithRealTime(t *testing.T) {
	for fps, want := range map[float64]string{0: "first frames", 4: "takes 4.0 s", 8: "max_fps is 8", 15.9: "in real time"} {
		if got := NewView(&pb.StreamStatus{Spec: &pb.StreamSpec{MaxFps: 8}, State: streamer.Running, Fps: fps, PlaybackFps: 16}).Headline; !strings.Contains(got, want) {
			t.Errorf("%v fps: %q, want %q", fps, got, want)
		}
	}
}
