// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/sampling"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func requestOf(s *pb.StreamSpec) *pb.StartStreamRequest { return &pb.StartStreamRequest{Spec: s} }

var testImage = testTensor([]float32{1, 2, 3, 4}, 1, 1, 1, 2, 2)

// firstDifference returns the index of the first frame that differs, or -1.
func firstDifference(a, b []string) int {
	for i := range a {
		if a[i] != b[i] {
			return i
		}
	}
	return -1
}

func TestLossAtEveryForward(t *testing.T) {
	for name, req := range map[string]*pb.StartStreamRequest{
		"exact":                requestOf(&pb.StreamSpec{Frames: 54}),
		"uneven chunks":        requestOf(&pb.StreamSpec{Frames: 110, Chunk: 2, Window: 3}),
		"image without a sink": {Spec: &pb.StreamSpec{Frames: 90, Chunk: 3, Window: 3, Sink: proto.Uint32(0)}, InitialLatent: testImage},
		"quick":                requestOf(&pb.StreamSpec{Frames: 30, Replay: "quick"}),
		"standby":              requestOf(&pb.StreamSpec{Frames: 54, Replay: "quick", Standby: true}),
		"step pipeline":        {Spec: &pb.StreamSpec{Frames: 54, StepPipeline: true}, InitialLatent: testImage},
		"quick step pipeline":  requestOf(&pb.StreamSpec{Frames: 30, StepPipeline: true, Replay: "quick"}),
	} {
		req.Spec.Sigmas = []float32{1, 0.5, 0}
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				undisturbed, changed := newFake(t, req), 0
				want := undisturbed.run(t)
				for i := range 2 * undisturbed.count {
					f := newFake(t, req)
					f.before = func(n int, deployment string) error {
						if n == i/2 && (i%2 == 0 || req.Spec.Standby) {
							f.replace(deployment)
						} else if n == i/2 || n == i/2+3 && !req.Spec.Standby { // the second loss interrupts the replay
							clear(f.caches[deployment])
						}
						return nil
					}
					got, reported := firstDifference(want, f.run(t)), -1
					if s := f.stream.Status(); s.ChangedFromFrame != nil {
						reported, changed = int(*s.ChangedFromFrame), changed+1
					}
					// Sink and window hold three latent frames, so the fourth commit rolls the cache.
					if got != reported || got >= 0 && got < int(videoFrame(4)) {
						t.Fatalf("loss at forward %d: frame %d differs first, and the status says %d", i/2, got, reported)
					}
				}
				if (changed > 0) != strings.HasPrefix(name, "quick") {
					t.Errorf("%d losses changed the frames", changed)
				}
			})
		})
	}
}

func TestReplayOfALongStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct {
			spec     *pb.StreamSpec
			forward  int // of the chunk; 4 is its commit, which counts as replayed
			replayed int
		}{
			{&pb.StreamSpec{}, 2, 1 + 3*2},
			{&pb.StreamSpec{Replay: "quick"}, 2, 1 + 2},
			{&pb.StreamSpec{Replay: "quick"}, 4, 1 + 2},
			{&pb.StreamSpec{Replay: "quick", Window: 1}, 4, 1 + 1},
			{&pb.StreamSpec{Standby: true}, 2, 0},
		} {
			c.spec.Frames = 500
			f, lostAt := newFake(t, requestOf(c.spec)), 0
			f.before = func(_ int, deployment string) error {
				if deployment == "a" && len(f.callsOn("a")) == 5*101+c.forward {
					lostAt = len(f.calls)
					f.replace("a")
				}
				return nil
			}
			isSame := slices.Equal(f.run(t), newFake(t, requestOf(c.spec)).run(t))
			later := slices.DeleteFunc(f.calls[lostAt:], func(c fakeCall) bool { return c.deployment == "decoder" })
			replayed := slices.IndexFunc(later, func(c fakeCall) bool { return c.Timestep > 0 })
			if s := f.stream.Status(); replayed != c.replayed || s.Recoveries != 1 || isSame != (c.spec.Replay == "") {
				t.Errorf("%v: %d commits replayed, %d recoveries, same frames: %v", c.spec, replayed, s.Recoveries, isSame)
			}
			if n := max(len(f.stream.samplers[0].log.latest), len(f.stream.decoder.log.latest)); n > 25 {
				t.Errorf("%v: a log has %d commits", c.spec, n)
			}
		}
	})
}

func TestOnlyAChunkThatEndsAPauseIsDecodedBeforeItsCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFake(t, requestOf(&pb.StreamSpec{Frames: 30}))
		f.before = func(_ int, deployment string) error {
			if deployment == "a" && len(f.callsOn("a")) == 5*3+2 {
				f.replace("a")
			}
			return nil
		}
		f.run(t)
		var decodedFirst []int
		for _, decoding := range f.callsOn("decoder") {
			i := slices.IndexFunc(f.calls, func(c fakeCall) bool { return c.isCleanCommit() && c.Frame == decoding.Frame })
			if i >= 0 && f.calls[i].ended.After(decoding.ended) {
				decodedFirst = append(decodedFirst, decoding.Frame)
			}
		}
		if want := []int{0, 3}; !slices.Equal(decodedFirst, want) {
			t.Errorf("the commits of chunks %v waited for the decoder, want %v", decodedFirst, want)
		}
	})
}

func TestCopyBehindTheLogStartsAgain(t *testing.T) {
	l := commitLog{geometry: modelGeometry(1, 2, 1, 3)}
	for i := range 100 {
		l.add(Input{Frame: i, Frames: 1})
	}
	if in, at, ok := l.pending(position{state: causal.ID{1}, next: 5, committed: 5}, exactMode); !ok || in.Frame != 0 || at != (position{}) {
		t.Errorf("got frame %d at %+v", in.Frame, at)
	}
}

func TestArithmeticOfARVideo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFake(t, &pb.StartStreamRequest{Spec: &pb.StreamSpec{Frames: 13, Seed: 7, Sigmas: []float32{0.5, 0.25, 0}}, InitialLatent: testImage})
		f.run(t)
		calls := f.callsOn("a")
		check := func(n, frame int, timestep float32, x []float32) {
			t.Helper()
			if c := calls[n]; int(c.Header.Frame) != frame || c.Timestep != timestep || !slices.Equal(c.X, x) || (c.Header.Commits != causal.ID{}) != (timestep == 0) {
				t.Errorf("forward %d is %+v; want frame %d, timestep %v, x %v", n, c.Call, frame, timestep, x)
			}
		}
		check(0, 0, 0, []float32{2, 4, 6, 8})
		first, noise, second, clean := sampling.Randn(7+1999, 4), sampling.Randn(7+1000, 4), make([]float32, 4), make([]float32, 4)
		for i := range first {
			first[i] *= 0.5
			second[i] = float32(0.75*(first[i]-0.5*calls[4].out[i])) + 0.25*noise[i]
			clean[i] = second[i] - 0.25*calls[5].out[i]
		}
		check(4, 2, 500, first)
		check(5, 2, 250, second)
		check(6, 2, 0, clean)
		if got := f.callsOn("decoder")[2].X; !slices.Equal(got, clean) {
			t.Errorf("decoded %v, want %v", got, clean)
		}
	})
}

func TestPromptAppliesAtTheNextChunk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		req := requestOf(&pb.StreamSpec{Frames: 30})
		steer := func(lossAt int) []string {
			f := newFake(t, req)
			time.AfterFunc(25*forwardTime/2, func() { f.stream.SetPrompt(testPrompt(2)) }) // during the third chunk
			f.before = func(n int, _ string) error {
				if n == lossAt {
					clear(f.caches)
				}
				return nil
			}
			frames := f.run(t)
			if s := f.stream.Status(); s.Prompt != "2" || s.PromptFrame != 9 {
				t.Errorf("status: %v", s)
			}
			return frames
		}
		if got := firstDifference(steer(-1), newFake(t, req).run(t)); got != 9 {
			t.Errorf("the prompt changed frame %d first", got)
		}
		if !slices.Equal(steer(-1), steer(30)) {
			t.Error("a replay did not use each commit's own prompt")
		}
	})
}

// The times are virtual, and so exact.
func TestRatesAndPlacement(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		videos := map[bool][]string{}
		for _, c := range []struct {
			samplers, decoder string
			maxFPS            float32
			fps               float64
		}{
			{"a", "a", 0, 400.0 / 6}, {"a", "d", 0, 80}, {"a", "d", 16, 16},
			{"aaaa", "d", 0, 100}, {"aabb", "d", 0, 200}, {"abce", "d", 0, 400},
		} {
			isPipeline := len(c.samplers) > 1
			f := newFake(t, requestOf(&pb.StreamSpec{Frames: 200, StepPipeline: isPipeline, MaxFps: c.maxFPS}))
			f.layout = Layout{Samplers: strings.Split(c.samplers, ""), Decoder: c.decoder}
			frames := f.run(t)
			if s := f.stream.Status(); math.Abs(s.Fps/c.fps-1) > 0.15 || s.FirstFrameSeconds != (5*forwardTime).Seconds() || s.State != Ended {
				t.Errorf("%+v: %v", c, s)
			}
			if want := videos[isPipeline]; want != nil && !slices.Equal(frames, want) {
				t.Errorf("%+v: the placement changed the frames", c)
			}
			videos[isPipeline] = frames
		}
	})
}

func TestAnotherNumericsClassIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFake(t, requestOf(&pb.StreamSpec{Frames: 30}))
		f.before = func(n int, _ string) error {
			if n == 13 {
				f.class = "two"
			}
			return nil
		}
		f.run(t)
		if s := f.stream.Status(); s.GetChangedFromFrame() != 5 || !strings.Contains(fmt.Sprint(s.Notices), "the model changed from one to two") {
			t.Errorf("status: %v", s)
		}
	})
}

func TestEndOfAnEndlessStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for want, cause := range map[string]error{"overflow": errors.New("overflow"), "lost 8 times": causal.ErrMissingState, "": nil} {
			f := newFake(t, requestOf(&pb.StreamSpec{Standby: true}))
			f.before = func(n int, _ string) error {
				if n < 20 {
					return nil
				}
				return cause
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			err := f.stream.Run(ctx, func(*pb.StreamFrame) {}, func() {})
			cancel()
			if s := f.stream.Status(); (err == nil) != (cause == nil) || (s.State == Failed) != (cause != nil) || !strings.Contains(s.Error, want) {
				t.Errorf("%v: error %v, status %v", cause, err, s)
			}
		}
	})
}
