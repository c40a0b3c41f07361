// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package network measures transfers between nodes: the transport, copies of models, and blocks from a donor.
//
// Only the command bench imports it.
package network

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/linkbench"
)

// transportLink is the rate of the shaped link, in bits per second.
const transportLink = 10_000_000_000

// MeasureTransport compares each carrier with raw TCP in the same round: on loopback, as `distorch bench
// transport` does, and over a rate-limited link.
func MeasureTransport(ctx context.Context, o *harness.Options, r *harness.Report) error {
	none := func(int64, int64) {}
	results, err := linkbench.Here(ctx, o.Rounds, none)
	if err != nil {
		return err
	}
	on := byCarrier(results)
	raw, tls, shared, plain, sealed := on[transport.RawTCP], on[linkbench.GoTLS], on[transport.Shared], on[transport.Unencrypted], on[transport.Encrypted]
	r.Row("raw TCP on loopback", gigabytes(raw), "", "64 MiB at a time; %.3g ms for 1 MiB with its answer", raw.Latency*1e3)
	r.Figure("shared memory ÷ raw TCP", shared.OfRawTCP, harness.Target{Want: 3}, "%s", gigabytes(shared))
	r.Figure("unencrypted ÷ raw TCP", plain.OfRawTCP, harness.Target{Want: 0.9}, "%s", gigabytes(plain))
	r.Figure("unencrypted, core-seconds per GB", plain.CPUPerGB, harness.Target{Want: 0.45, IsMax: true}, "both ends; raw TCP %.3g", raw.CPUPerGB)
	r.Figure("encrypted ÷ raw TCP", sealed.OfRawTCP, harness.Target{Want: 0.38}, "%s", gigabytes(sealed))
	r.Figure("encrypted ÷ Go's TLS", sealed.OfRawTCP/tls.OfRawTCP, harness.Target{Want: 1.7}, "%s", gigabytes(tls))
	r.Figure("1 MiB unencrypted, time ÷ raw TCP's", plain.LatencyOfRaw, harness.Target{Want: 1.15, IsMax: true}, "%.3g ms; in shared memory %.3g ms, encrypted %.3g ms", plain.Latency*1e3, shared.Latency*1e3, sealed.Latency*1e3)
	if results, err = overShapedLink(ctx, o.Rounds); err != nil {
		return err
	}
	on = byCarrier(results)
	r.Row("raw TCP, shaped", gigabytes(on[transport.RawTCP]), "", "two hosts, %d Gbit/s", transportLink/1_000_000_000)
	for _, by := range []transport.Carrier{transport.Unencrypted, transport.Encrypted} {
		r.Figure(fmt.Sprintf("%s ÷ raw TCP, shaped", by), on[by].OfRawTCP, harness.Target{Want: 0.95}, "%s", gigabytes(on[by]))
	}
	return nil
}

func overShapedLink(ctx context.Context, rounds int) (_ []linkbench.Result, err error) {
	network, err := netns.New(netns.Options{Hosts: 2, BitsPerSecond: transportLink})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, network.Close()) }()
	near, far := network.Hosts()[0], network.Hosts()[1]
	return linkbench.Over(ctx, linkbench.Link{Address: far.Addr().String(), Near: near.Do, Far: far.Do},
		[]transport.Carrier{transport.Unencrypted, transport.Encrypted}, rounds, func(int64, int64) {})
}

func byCarrier(all []linkbench.Result) map[transport.Carrier]linkbench.Result {
	by := map[transport.Carrier]linkbench.Result{}
	for _, r := range all {
		by[r.Carrier] = r
	}
	return by
}

func gigabytes(r linkbench.Result) string { return fmt.Sprintf("%.3g GB/s", r.BytesPerSecond/1e9) }
