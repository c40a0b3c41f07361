// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/models/causal"
	"github.com/distorch/distorch/internal/models/streamdemo"
)

// measureBytes compares the traffic of an early and a late forward. The cache keeps all chunks.
func (b *streamBench) measureBytes(ctx context.Context) error {
	const early, late = 2, 100
	forward, err := b.deploy(ctx, late)
	if err != nil {
		return err
	}
	var sent [][]float64
	h := causal.Header{Cache: causal.ID{1}}
	for n := range uint32(late) {
		h.Reads, h.Commits, h.Frame, h.Committed, h.Past = h.Commits, causal.ID{byte(n + 1)}, n, n, n
		if err := forward(ctx, h); err != nil {
			return err
		}
		if n+1 == early || n+1 == late {
			bytes, err := b.countBytes(ctx, forward, h)
			if err != nil {
				return err
			}
			sent = append(sent, bytes)
		}
	}
	b.Figure(fmt.Sprintf("bytes of a forward at chunk %d ÷ at chunk %d", late, early), slices.Min(sent[1])/slices.Min(sent[0]), harness.Target{Want: 1.05, IsMax: true},
		"%.1f kB and %.1f kB at all interfaces, with headers, in the round with the least traffic (medians %.1f and %.1f); nothing is evicted",
		slices.Min(sent[1])/1e3, slices.Min(sent[0])/1e3, harness.Median(sent[1])/1e3, harness.Median(sent[0])/1e3)
	return nil
}

// countBytes repeats a forward, and returns the bytes that all hosts send in each round. They include
// gossip and heartbeats.
func (b *streamBench) countBytes(ctx context.Context, forward chunkForward, h causal.Header) (_ []float64, err error) {
	total := func() (sum uint64) {
		for _, host := range b.c.Network.Hosts() {
			n, sentErr := host.Sent()
			sum, err = sum+n, errors.Join(err, sentErr)
		}
		return sum
	}
	var sent []float64
	for range b.Rounds {
		before := total()
		if err := forward(ctx, h); err != nil {
			return nil, err
		}
		sent = append(sent, float64(total()-before))
	}
	return sent, err
}

// measureSpeed compares the step pipeline with the ordinary sampler, and both with their forecasts. It also
// compares the first frame with warm forwards without a cluster.
func (b *streamBench) measureSpeed(ctx context.Context) error {
	var statuses [2][]streamStatus // on one agent and on two, with the warm-up round
	onAgents := func(agents int, command string, flags ...string) harness.Side {
		return func(ctx context.Context) (chunk time.Duration, err error) {
			if _, err := b.c.Command(ctx, command, "b"); err != nil {
				return 0, err
			}
			s, err := b.play(ctx, b.streamArgs(flags...), func(p *player) (err error) {
				chunk, err = p.timeChunks(3 * agents)
				return err
			})
			if statuses[agents-1] = append(statuses[agents-1], s); err == nil && len(s.Machines) != agents {
				err = fmt.Errorf("the stream ran on %v, want %d agents", s.Machines, agents)
			}
			return chunk, err
		}
	}
	times, err := harness.Alternate(ctx, b.Rounds, onAgents(1, "cordon"), onAgents(2, "uncordon", "--step-pipeline"), b.timeAlone(streamModel), b.timeAlone(streamDecoder))
	if err != nil {
		return err
	}
	fps := func(side int) float64 { return chunkFrames / harness.Median(times[side]).Seconds() }
	b.Figure("step pipeline on two agents ÷ ordinary sampler on one", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 1.8},
		"%.3g and %.3g frames per second, with decoding; %d and %d forwards per chunk; %d blocks of WAN 1.3B, %d×%[6]d pixels", fps(1), fps(0), streamSteps, streamSteps+1, streamBlocks, streamPixels)
	for i, name := range []string{"ordinary sampler", "step pipeline"} {
		var first, bound []time.Duration
		var forecasts []float64
		for round, s := range statuses[i][1:] {
			first, bound = append(first, time.Duration(s.FirstFrame*float64(time.Second))), append(bound, streamSteps*times[2][round]+times[3][round])
			forecasts = append(forecasts, s.ForecastFPS)
		}
		b.Figure("first frame ÷ (steps + decoding), "+name, harness.MedianRatio(bound, first), harness.Target{Want: 1.2, IsMax: true},
			"%s from the end of loading; without a cluster a warm step takes %s, and decoding %s", harness.Seconds(harness.Median(first)), harness.Seconds(harness.Median(times[2])), harness.Seconds(harness.Median(times[3])))
		b.Figure("forecast error of frames per second, "+name, math.Abs(harness.Median(forecasts)/fps(i)-1), harness.Target{Want: 0.15, IsMax: true},
			"forecast %.3g, measured %.3g; the first stream's forecast was %.3g", harness.Median(forecasts), fps(i), statuses[i][0].ForecastFPS)
	}
	return nil
}

// measureMemory uses the demo, whose weights are too small to hide any growth.
func (b *streamBench) measureMemory(ctx context.Context) error {
	const early, late = 1000, 10000
	// New processes are still releasing the memory of their start, which would also hide growth.
	if _, err := b.c.Command(ctx, "stream", "--model", streamdemo.ModelFile, "--frames", fmt.Sprint(late/2)); err != nil {
		return err
	}
	var sums [2]float64
	var details [2][]string
	_, err := b.play(ctx, []string{"--model", streamdemo.ModelFile}, func(p *player) error {
		for i, frames := range []int{early, late - early} {
			if _, err := p.readChunks(frames / chunkFrames); err != nil {
				return err
			}
			for _, process := range b.c.Processes() {
				held, err := process.HeldMemory()
				if err != nil {
					return err
				}
				sums[i], details[i] = sums[i]+float64(held), append(details[i], fmt.Sprintf("%s %.1f", process.Name, float64(held)/1e6))
			}
		}
		return nil
	})
	if err == nil {
		b.Figure("memory after 10,000 frames ÷ after 1,000", sums[1]/sums[0], harness.Target{Want: 1.05, IsMax: true},
			"resident MB in a second stream of the demo: %s; before: %s", strings.Join(details[1], ", "), strings.Join(details[0], ", "))
	}
	return err
}

// measureKills kills the sampling agent of a stream whose cache has rolled. The pause is the time by which the
// next chunk is late.
func (b *streamBench) measureKills(ctx context.Context) error {
	var pauses, bounds, detections, loads, commits []time.Duration
	for range b.Rounds {
		var k streamKill
		s, err := b.play(ctx, b.streamArgs("--replay", "quick"), func(p *player) (err error) {
			k, err = b.killSampler(ctx, p)
			return err
		})
		if err != nil {
			return err
		}
		if s.Recoveries == 0 {
			return fmt.Errorf("the stream reports no recovery after agent %s was killed", k.victim)
		}
		replay := (streamSink + streamWindow) * k.chunk / (streamSteps + 1)
		pauses, bounds = append(pauses, k.pause), append(bounds, k.detection+k.load+replay)
		detections, loads, commits = append(detections, k.detection), append(loads, k.load), append(commits, replay)
		if err := b.c.Restart(ctx, k.victim); err != nil {
			return err
		}
		if _, err := cores.Pin(b.c, "a", "b"); err != nil {
			return err
		}
	}
	b.Figure("pause after a kill ÷ (detection + loading + commits)", harness.MedianRatio(bounds, pauses), harness.Target{Want: 1.2, IsMax: true},
		"%s beyond a chunk's usual time, with the quick replay; detection %s, loading %s, %d commits of sink and window %s",
		harness.Seconds(harness.Median(pauses)), harness.Seconds(harness.Median(detections)), harness.Seconds(harness.Median(loads)), streamSink+streamWindow, harness.Seconds(harness.Median(commits)))
	return nil
}

// streamKill is one round of measureKills.
type streamKill struct {
	victim       string
	chunk, pause time.Duration
	detection    time.Duration // from the kill to the first changed plan
	load         time.Duration // of the slowest stage
}

func (b *streamBench) killSampler(ctx context.Context, p *player) (k streamKill, err error) {
	s, err := b.status(ctx, p)
	if err != nil {
		return k, err
	}
	for _, m := range s.Machines {
		if slices.Contains(m.Roles, "sampling") {
			k.victim = m.Node
		}
	}
	if k.victim == "" {
		return k, fmt.Errorf("none of the machines %v is sampling", s.Machines)
	}
	if k.chunk, err = p.timeChunks(2); err != nil {
		return k, err
	}
	killed := time.Now()
	if err := b.c.Process(k.victim).Kill(); err != nil {
		return k, err
	}
	if _, err := p.readChunks(1); err != nil {
		return k, err
	}
	k.pause = time.Since(killed) - k.chunk
	events, err := b.c.Events(ctx)
	for _, e := range events {
		switch {
		case e.Time.Before(killed):
		case e.Kind == "plan_changed" && k.detection == 0:
			k.detection = e.Time.Sub(killed)
		case e.Kind == "weights_loaded":
			k.load = max(k.load, time.Duration(e.Seconds*float64(time.Second)))
		}
	}
	if err == nil && min(k.detection, k.load) == 0 {
		err = errors.New("distorch events lacks the plan or the load after the kill")
	}
	return k, err
}
