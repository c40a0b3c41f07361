// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"cmp"
	"context"
	"fmt"
	"hash/fnv"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// forwardTime is the virtual time of a fake forward.
const forwardTime = 10 * time.Millisecond

var testModel = Model{
	Latent: arch.Latent{Channels: 1, Scale: 2, Pixels: 1, Frames: 4}, Levels: sampling.DiscreteFlowLevels(5, 1000), Blocks: 3, TextWidth: 1, MaxSide: 4096,
	Workload: map[string]int64{"width": 2, "height": 2, "sink": 1, "window": 2, "text_tokens": 1},
}

func testTensor(values []float32, shape ...int64) *pb.Tensor {
	t := &pb.Tensor{Dtype: "F32", Shape: shape, Data: make([]byte, 4*len(values))}
	tensor.PutF32(t.Data, values)
	return t
}

func testPrompt(v float32) *pb.StreamPrompt {
	return &pb.StreamPrompt{Text: fmt.Sprint(v), Context: testTensor([]float32{v}, 1, 1, 1)}
}

func hashOf(values ...any) uint64 {
	h := fnv.New64a()
	fmt.Fprintln(h, values...)
	return h.Sum64()
}

// fakeCache has a ring of hashes for each block. A block's output depends on every slot and on their order.
type fakeCache struct {
	state     causal.ID
	committed int
	slots     [][]uint64
}

type fakeCall struct {
	Call
	deployment string
	out        []float32
	ended      time.Time
}

// fake is a Backend whose deployments each compute one forward at a time.
type fake struct {
	stream  *Stream
	before  func(n int, deployment string) error // called with mu before forward n; may be nil
	devices sync.Map                             // a semaphore for each deployment

	mu     sync.Mutex
	layout Layout
	class  string
	caches map[string]map[causal.ID]*fakeCache
	count  int
	calls  []fakeCall // successful ones
}

func newFake(t *testing.T, req *pb.StartStreamRequest) *fake {
	t.Helper()
	req = proto.CloneOf(req)
	req.Prompt = testPrompt(1)
	cfg, err := NewConfig(req, testModel)
	if err != nil {
		t.Fatal(err)
	}
	f := &fake{class: "one", caches: map[string]map[causal.ID]*fakeCache{}, layout: Layout{Samplers: slices.Repeat([]string{"a"}, cfg.Caches()), Decoder: "decoder"}}
	if cfg.Spec.Standby {
		f.layout.Standby = "standby"
	}
	f.stream = New(cfg, f)
	return f
}

// run returns all frames.
func (f *fake) run(t *testing.T) (frames []string) {
	t.Helper()
	err := f.stream.Run(t.Context(), func(frame *pb.StreamFrame) {
		if frame.Index != uint64(len(frames)) {
			t.Errorf("frame %d has the index %d", len(frames), frame.Index)
		}
		frames = append(frames, string(frame.Rgb))
	}, func() {})
	if err != nil || uint64(len(frames)) != f.stream.cfg.Spec.Frames {
		t.Fatalf("%d frames, error %v", len(frames), err)
	}
	return frames
}

// replace removes a deployment from the layout. The standby or an empty deployment takes over. It needs mu.
func (f *fake) replace(deployment string) {
	l := &f.layout
	switch deployment {
	case l.Decoder:
		l.Decoder += "'"
	case l.Standby:
		l.Standby += "'"
	default:
		l.Samplers, l.Standby = slices.Repeat([]string{cmp.Or(l.Standby, deployment+"'")}, len(l.Samplers)), ""
	}
}

func (f *fake) callsOn(deployment string) []fakeCall {
	return slices.DeleteFunc(slices.Clone(f.calls), func(c fakeCall) bool { return c.deployment != deployment })
}

func (f *fake) Load(context.Context) error    { return nil }
func (f *fake) Machines() []*pb.StreamMachine { return nil }
func (f *fake) Close()                        {}

func (f *fake) Layout() Layout {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.layout
}

func (f *fake) Forward(ctx context.Context, deployment string, c Call) (Result, error) {
	device, _ := f.devices.LoadOrStore(deployment, make(chan struct{}, 1))
	device.(chan struct{}) <- struct{}{}
	defer func() { <-device.(chan struct{}) }()
	select {
	case <-time.After(forwardTime):
	case <-ctx.Done():
		return Result{}, ctx.Err()
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.count++; f.before != nil {
		if err := f.before(f.count-1, deployment); err != nil {
			return Result{}, err
		}
	}
	if l := f.layout; deployment != l.Decoder && deployment != l.Standby && !slices.Contains(l.Samplers, deployment) {
		return Result{}, ErrMoved
	}
	sink, window, blocks := int(f.stream.cfg.Spec.GetSink()), int(f.stream.cfg.Spec.Window), testModel.Blocks
	if c.Prompt == nil {
		sink, window, blocks = 0, 1, ceilDiv(taehv.ReplayFrames, int(f.stream.cfg.Spec.Chunk))
	}
	h := c.Header
	if f.caches[deployment] == nil {
		f.caches[deployment] = map[causal.ID]*fakeCache{}
	}
	if h.Reads == (causal.ID{}) {
		f.caches[deployment][h.Cache] = &fakeCache{slots: slices.Collect(slices.Chunk(make([]uint64, blocks*(sink+window)), sink+window))}
	}
	cache := f.caches[deployment][h.Cache]
	if cache == nil || cache.state != h.Reads {
		return Result{}, causal.ErrMissingState
	}
	if int(h.Committed) != cache.committed || int(h.Past) != min(cache.committed, sink+window) {
		return Result{}, fmt.Errorf("header %+v after %d frames", h, cache.committed)
	}
	commits, hidden, size := h.Commits != causal.ID{}, hashOf(c.X, c.Timestep, h.Frame), len(c.X)*taehv.FramesPerLatent
	if c.Prompt != nil {
		hidden, size = hashOf(hidden, c.Prompt.Context.Data), len(c.X)
	}
	for _, slots := range cache.slots {
		keys := hidden
		hidden = hashOf(hidden, slots, h.Past)
		for i := 0; commits && i < c.Frames; i++ {
			slot := cache.committed + i
			if slot >= sink {
				slot = sink + (slot-sink)%window
			}
			slots[slot] = hashOf(keys, i)
		}
	}
	if commits {
		cache.state, cache.committed = h.Commits, cache.committed+c.Frames
	}
	out := make([]float32, size)
	for i := range out {
		out[i] = float32(hashOf(i, hidden) % 251)
	}
	f.calls = append(f.calls, fakeCall{c, deployment, slices.Clone(out), time.Now()})
	return Result{out, f.class}, nil
}
