// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package stream measures the streams of a causal video model.
//
// Only the command bench imports it.
package stream

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/internal/models/causal"
	"github.com/distorch/distorch/internal/models/taehv"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// The model has 2 of WAN 1.3B's 30 blocks, and the decoder a sixteenth of TAEHV's arithmetic, so that their
// costs keep about the published proportion.
const (
	streamBlocks, streamSteps   = 2, 4
	streamPixels                = 128
	streamText, streamTextWidth = 32, 4096
	streamSink, streamWindow    = 1, 3
	streamChannels              = arch.WAN21Channels
	chunkFrames                 = taehv.FramesPerLatent
	streamModel, streamDecoder  = "causal.safetensors", "decoder.safetensors"
)

// streamBench is a coordinator and the agents a and b, each on its own host.
type streamBench struct {
	*harness.Options
	*harness.Report
	c        *cluster.Cluster
	web      *cluster.Web
	serial   int                       // of the latest stream or forward
	programs map[string]*graph.Program // by file name
}

// Measure measures streams. Each part has a new cluster, so that no part's memory, calibration or
// quarantine affects another.
func Measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	b := &streamBench{Options: o, Report: r, programs: map[string]*graph.Program{}}
	if err := errors.Join(b.writeFiles(), cluster.Calibrate(ctx, o.Binary, b.path("calibrated"))); err != nil {
		return err
	}
	r.Note("%d blocks of WAN 2.1 1.3B in f32, and TAEHV at a quarter of its width; %d×%[2]d pixels, %d text tokens, %d steps, sink %d, window %d",
		streamBlocks, streamPixels, streamText, streamSteps, streamSink, streamWindow)
	for _, part := range []struct {
		name string
		run  func(context.Context) error
	}{{"bytes", b.measureBytes}, {"speed", b.measureSpeed}, {"memory", b.measureMemory}, {"kill", b.measureKills}} {
		if !o.Parts.MatchString(part.name) {
			continue
		}
		if partErr := b.withCluster(ctx, part.run); partErr != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", part.name, partErr))
		}
	}
	if o.Parts.MatchString("comfyui") {
		err = errors.Join(err, streamComfyFigure(ctx, o, r))
	}
	return err
}

func (b *streamBench) path(name string) string { return filepath.Join(b.Dir, "stream", name) }

// writeFiles writes the model, the decoder and a conditioning, all with random values.
func (b *streamBench) writeFiles() error {
	decoder, err := families.Params(taehv.Name, map[string]string{"channels": fmt.Sprint(streamChannels), "widths": "[64,32,16,16]", "patch": "1"})
	if err := errors.Join(err, os.MkdirAll(b.path("models"), 0o700)); err != nil {
		return err
	}
	write := func(name string, p arch.Params, metadata map[string]string) error {
		m := p.Build(arch.Options{})
		dims, err := m.Request(map[string]int64{"batch": 1, "text_tokens": streamText, "width": streamPixels, "height": streamPixels, "frames": chunkFrames})
		if err != nil {
			return err
		}
		if b.programs[name], err = graph.Specialise(m, dims, tensor.F32); err != nil {
			return err
		}
		entries, stored := weights.Entries(m, func(string) tensor.DType { return tensor.BF16 }), p.Names().Shapes
		for i, e := range entries {
			if shape, ok := stored[e.Name]; ok {
				entries[i].Shape = shape
			}
		}
		return weights.WriteWithMetadata(b.path("models/"+name), entries, metadata)
	}
	model := wan.Model{Channels: streamChannels, Hidden: 1536, Heads: 12, MLP: 8960, Context: streamTextWidth, Blocks: streamBlocks, Causal: true}
	return errors.Join(
		write(streamModel, model, map[string]string{"config": `{"transformer": {"causal_ar": true}}`}), write(streamDecoder, decoder, nil),
		weights.Write(b.path("prompt.safetensors"), []safetensors.Entry{{Name: "context", DType: tensor.F32, Shape: tensor.Shape{1, streamText, streamTextWidth}}}),
	)
}

func (b *streamBench) withCluster(ctx context.Context, run func(context.Context) error) (err error) {
	cfg := cluster.Config{Binary: b.Binary, Dir: b.Dir, Models: b.path("models"), Calibrated: b.path("calibrated"), Network: netns.Options{Hosts: 3, BitsPerSecond: 1e9}}
	if b.c, err = cluster.Start(ctx, cfg, cluster.Member{Name: "a", Threads: 1}, cluster.Member{Name: "b", Threads: 1}); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.c.Stop()) }()
	if _, err := cores.Pin(b.c, "a", "b"); err != nil {
		return err
	}
	if b.web, err = b.c.Web(ctx); err != nil {
		return err
	}
	defer b.web.Close()
	if _, err := b.c.Command(ctx, "models", "verify", streamModel); err != nil { // Background hashing would use the agents' cores.
		return err
	}
	return run(ctx)
}

// streamArgs returns the flags of `distorch stream` for the benchmark's model.
func (b *streamBench) streamArgs(more ...string) []string {
	return append([]string{
		"--model", streamModel, "--decoder", streamDecoder, "--conditioning", b.path("prompt.safetensors"), "--dtype", "f32",
		"--width", fmt.Sprint(streamPixels), "--height", fmt.Sprint(streamPixels), "--sink", fmt.Sprint(streamSink), "--window", fmt.Sprint(streamWindow),
	}, more...)
}

// chunkForward runs one forward over HTTPS.
type chunkForward func(context.Context, causal.Header) error

// deploy deploys the model for forwards outside a stream.
func (b *streamBench) deploy(ctx context.Context, window int) (chunkForward, error) {
	a := forwards.NewRequest("model", b.programs[streamModel])
	a.Dims = fmt.Sprintf(`{"window":%d}`, window)
	workload := fmt.Sprintf("%dx%[1]d,tokens=%d,window=%d", streamPixels, streamText, window)
	if _, err := b.c.Command(ctx, "deploy", a.Deployment, "--wait", "--model", streamModel, "--dtype", "f32", "--workload", workload); err != nil {
		return nil, err
	}
	digest, err := a.Prepare(ctx, b.web)
	return func(ctx context.Context, h causal.Header) error {
		b.serial++
		a.Step = []safetensors.Data{safetensors.FromFloat32s(causal.Input, tensor.Shape{causal.HeaderLength}, h.Encode())}
		_, _, err := a.Forward(ctx, b.web, digest, "bytes", b.serial, 0)
		return err
	}, err
}

// timeAlone returns a side that times warm forwards of a file on an empty cache, on one thread of this process.
func (b *streamBench) timeAlone(name string) harness.Side {
	return func(ctx context.Context) (time.Duration, error) {
		f, err := safetensors.Open(b.path("models/" + name))
		if err != nil {
			return 0, err
		}
		defer f.Close()
		c, err := synthetic.OpenChain(ctx, f, b.programs[name], 1)
		if err != nil {
			return 0, err
		}
		defer c.Close()
		times, err := harness.Alternate(ctx, streamSteps, c.Forward)
		if err != nil {
			return 0, err
		}
		return harness.Median(times[0]), nil
	}
}
