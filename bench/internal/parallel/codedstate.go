// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package parallel

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/graph"
)

// The models of the coded state exchange have 16 tiles of image tokens. They are narrow, so that a
// forward takes a few seconds on one core. Their latent has one channel. With 16 it would be a
// quarter of the traffic, against about 1 % in the published models.
const (
	codedWAN, codedFlux     = "WAN-512", "FLUX-512"
	codedHidden, codedHeads = 512, 4
	codedPixels             = 1024
	codedChannels           = 1
	codedBits               = 3
)

func codedWANGraph() *graph.Model {
	return wan.Model{Channels: codedChannels, Hidden: codedHidden, Heads: codedHeads, MLP: 4 * codedHidden, Context: 4096, Blocks: 8}.Build(arch.Options{})
}

func codedFluxGraph() *graph.Model {
	m := synthetic.Flux(codedHidden, codedHeads, 3, 5)
	m.Channels = codedChannels
	return m.Build(arch.Options{})
}

// deployCoded deploys the model on both agents with the coded state exchange. It returns the
// forwards of that deployment and their forecast in seconds. All outputs must equal *out.
func (b *linkBench) deployCoded(ctx context.Context, out *[]byte) (harness.Side, float64, error) {
	forecast, err := b.deploy(ctx, "both", "--split", "tokens", "--state-bits", strconv.Itoa(codedBits))
	if err != nil {
		return nil, 0, err
	}
	both, err := b.forwards(ctx, "both", out)
	return both, forecast, err
}

// sentBytes returns the bytes that both agents' hosts have sent, with all protocol headers.
func (b *linkBench) sentBytes() (uint64, error) {
	var sum uint64
	for _, name := range []string{"a", "b"} {
		n, err := b.c.Network.Hosts()[b.c.HostOf(name)].Sent()
		if err != nil {
			return 0, err
		}
		sum += n
	}
	return sum, nil
}

// codedTraffic returns the bytes that the agents send in a warm coded forward, and its time, on a
// link without a limit.
func (b *linkBench) codedTraffic(ctx context.Context, out *[]byte) (uint64, time.Duration, error) {
	both, _, err := b.deployCoded(ctx, out)
	if err != nil {
		return 0, 0, err
	}
	if _, err := both(ctx); err != nil { // The first forward also sends the conditioning.
		return 0, 0, err
	}
	before, err := b.sentBytes()
	if err != nil {
		return 0, 0, err
	}
	took, err := both(ctx)
	if err != nil {
		return 0, 0, err
	}
	after, err := b.sentBytes()
	if err != nil {
		return 0, 0, err
	}
	return after - before, took, b.shared(ctx)
}

// codedBytes compares the traffic of a coded forward with the size of K and V in bf16.
func (b *linkBench) codedBytes(ctx context.Context) error {
	sent, _, err := b.codedTraffic(ctx, new([]byte))
	if err != nil {
		return err
	}
	exact := float64(b.keyValueBytes())
	b.Figure(fmt.Sprintf("bytes at %d bits ÷ those of bf16 K and V, %s", codedBits, b.model.name), float64(sent)/exact, harness.Target{Want: 0.12, IsMax: true},
		"%.3g MB at the agents' interfaces, with the latent and all headers, and %.3g MB", float64(sent)/1e6, exact/1e6)
	return nil
}

// codedSpeed returns a measurement of the coded exchange against independent uncoded forwards on
// both agents. The second agent runs at the given fraction of its speed.
func (b *linkBench) codedSpeed(speed, goal float64) func(context.Context) error {
	return func(ctx context.Context) error {
		var out []byte
		sent, took, err := b.codedTraffic(ctx, &out)
		if err != nil {
			return err
		}
		// The rate also fits unequal agents: the faster one's bytes and time grow by the same factor.
		rate := 8 * float64(sent) / 2 / (linksBusy * took.Seconds())
		if err := b.limit(uint64(rate)); err != nil {
			return err
		}
		defer func() { _ = b.limit(0) }() // If this fails, so does the next part.
		name := "coded state, " + b.model.name
		if speed < 1 {
			name += fmt.Sprintf(", one agent at %.2g of its speed", speed)
			end, err := cores.Limit(speed, b.c.Process("b").PID())
			if err != nil {
				return err
			}
			defer end()
		}
		times, forecast, err := b.timeCoded(ctx, &out)
		if err != nil {
			return err
		}
		b.Figure("two agents ÷ two independent uncoded forwards, "+name, harness.MedianRatio(times[0], times[1])/2, harness.Target{Want: goal},
			"%s, %s; %.3g Mbit/s; bit-identical output", harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])), rate/1e6)
		if speed < 1 { // The agent was slowed after its calibration, so only its forwards reveal its speed.
			b.Note("forecast before the slow agent's first forward: %.4g s", forecast)
			if _, forecast, err = b.deployCoded(ctx, &out); err != nil {
				return err
			}
		}
		b.forecast(name, forecast, times[0])
		return nil
	}
}

// timeCoded measures the links again, and returns the times of coded forwards, those of independent
// forwards, and the coded forward's forecast.
func (b *linkBench) timeCoded(ctx context.Context, out *[]byte) ([][]time.Duration, float64, error) {
	if err := b.measure(ctx); err != nil {
		return nil, 0, err
	}
	both, forecast, err := b.deployCoded(ctx, out)
	if err != nil {
		return nil, 0, err
	}
	independent, err := b.together(ctx, []string{"a", "b"}, new([]byte))
	if err != nil {
		return nil, 0, err
	}
	times, err := b.alternateShared(ctx, both, independent)
	return times, forecast, err
}
