// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package linkbench measures the throughput of each transport between two nodes, beside raw TCP in the same
// round.
//
// The command `distorch bench transport` and the benchmarks import it.
package linkbench

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/base/cputime"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/transport"
)

// Result has the medians of one carrier's rounds.
type Result struct {
	Carrier        transport.Carrier `json:"carrier"`
	BytesPerSecond float64           `json:"bytes_per_second"`
	OfRawTCP       float64           `json:"of_raw_tcp"`         // relative to raw TCP in the same round
	CPUPerGB       float64           `json:"cpu_seconds_per_gb"` // at both ends; 0: not measured
	Latency        float64           `json:"latency_seconds"`    // round trip of 1 MiB, or of 64 bytes to another machine
	LatencyOfRaw   float64           `json:"latency_of_raw_tcp"`
}

// sample is one round of one carrier.
type sample struct{ rate, cpu, latency float64 }

// candidate is a carrier that is measured.
type candidate struct {
	name    transport.Carrier
	measure func(ctx context.Context) (sample, error)
}

// measureAll measures each candidate once per round. The first candidate is the baseline. It skips carriers that the peer
// does not support, and stops at any other error.
func measureAll(ctx context.Context, rounds int, all []candidate, progress func(done, total int64)) ([]Result, error) {
	samples := make([][]sample, len(all))
	unknown := make([]bool, len(all))
	for round := range rounds {
		for i, c := range all {
			progress(int64(round*len(all)+i), int64(rounds*len(all)))
			if unknown[i] {
				continue
			}
			s, err := c.measure(ctx)
			if errors.Is(err, transport.ErrNoRails) {
				unknown[i] = true
				continue
			}
			if err != nil {
				return nil, err
			}
			samples[i] = append(samples[i], s)
		}
	}
	progress(1, 1)
	var out []Result
	for i, c := range all {
		if unknown[i] {
			continue
		}
		over := func(value func(round int, s sample) float64) float64 {
			values := make([]float64, len(samples[i]))
			for round, s := range samples[i] {
				values[round] = value(round, s)
			}
			slices.Sort(values)
			return values[len(values)/2]
		}
		r := Result{
			Carrier:        c.name,
			BytesPerSecond: over(func(_ int, s sample) float64 { return s.rate }),
			CPUPerGB:       over(func(_ int, s sample) float64 { return s.cpu }),
			Latency:        over(func(_ int, s sample) float64 { return s.latency }),
		}
		if !unknown[0] {
			r.OfRawTCP = over(func(round int, s sample) float64 { return s.rate / samples[0][round].rate })
			r.LatencyOfRaw = over(func(round int, s sample) float64 { return s.latency / samples[0][round].latency })
		}
		out = append(out, r)
	}
	return out, nil
}

// To measures the link from this process to a node: raw TCP, the negotiated carrier, and gRPC.
func To(ctx context.Context, h *transport.Host, address string, node transport.NodeID, rounds int, progress func(done, total int64)) ([]Result, error) {
	var all []candidate
	var best transport.Carrier
	for _, by := range []transport.Carrier{transport.RawTCP, transport.Best, transport.GRPC} {
		all = append(all, candidate{by, func(ctx context.Context) (sample, error) {
			r, err := h.ProbeBy(ctx, address, node, by)
			if by == transport.Best {
				best = r.Carrier
			}
			return sample{rate: r.BytesPerSecond, latency: r.RoundTrip.Seconds()}, err
		}})
	}
	results, err := measureAll(ctx, rounds, all, progress)
	for i := range results {
		if results[i].Carrier == transport.Best {
			results[i].Carrier = best
		}
	}
	if best == transport.GRPC && len(results) > 1 { // it was measured twice
		results = results[:len(results)-1]
	}
	return results, err
}

const (
	bulkBytes      = 64 << 20 // typical of an activation or a block of weights
	smallBytes     = 1 << 20
	latencySamples = 21
	// roundDuration is the duration of a round. A single transfer is too short to separate the carrier's speed from the
	// machine's other load.
	roundDuration = 200 * time.Millisecond
)

// newMeasurement returns a measurement of move, which must return when the receiver has acknowledged n bytes.
func newMeasurement(move func(ctx context.Context, n int) error) func(context.Context) (sample, error) {
	return func(ctx context.Context) (s sample, err error) {
		busy, begin := cputime.Used(), time.Now()
		moved := 0.0
		for ; moved == 0 || time.Since(begin) < roundDuration; moved += bulkBytes {
			if err := move(ctx, bulkBytes); err != nil {
				return s, err
			}
		}
		s.rate = moved / time.Since(begin).Seconds()
		s.cpu = (cputime.Used() - busy).Seconds() / moved * 1e9
		var trips []float64
		for range latencySamples {
			watch := stopwatch.Start()
			if err := move(ctx, smallBytes); err != nil {
				return s, err
			}
			trips = append(trips, watch.Elapsed().Seconds())
		}
		slices.Sort(trips)
		s.latency = trips[len(trips)/2]
		return s, nil
	}
}
