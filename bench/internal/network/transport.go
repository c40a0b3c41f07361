// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/linkbench"
)

// transportLink is the rate of the shaped link, in bits per second.
const transportLink = 10_000_000_000

// transportFigures holds each way in which nodes move bytes against raw TCP of the same
// round: on loopback, as `distorch bench transport` does, and between two hosts whose link
// has a rate.
func transportFigures(ctx context.Context, o *options, r *report) error {
	none := func(int64, int64) {}
	results, err := linkbench.Here(ctx, o.rounds, none)
	if err != nil {
		return err
	}
	on := byCarrier(results)
	raw, tls, shared, plain, sealed := on[transport.RawTCP], on[linkbench.GoTLS], on[transport.Shared], on[transport.Unencrypted], on[transport.Encrypted]
	r.row("raw TCP on loopback", gigabytes(raw), "", "64 MiB at a time; %.3g ms for 1 MiB with its answer", raw.Latency*1e3)
	r.figure("shared memory ÷ raw TCP", shared.OfRawTCP, target{want: 3}, "%s", gigabytes(shared))
	r.figure("unencrypted ÷ raw TCP", plain.OfRawTCP, target{want: 0.9}, "%s", gigabytes(plain))
	r.figure("unencrypted, core-seconds per GB", plain.CPUPerGB, target{0.45, true}, "both ends; raw TCP %.3g", raw.CPUPerGB)
	r.figure("encrypted ÷ raw TCP", sealed.OfRawTCP, target{want: 0.38}, "%s", gigabytes(sealed))
	r.figure("encrypted ÷ Go's TLS", sealed.OfRawTCP/tls.OfRawTCP, target{want: 1.7}, "%s", gigabytes(tls))
	r.figure("1 MiB unencrypted, time ÷ raw TCP's", plain.LatencyOfRaw, target{1.15, true}, "%.3g ms; in shared memory %.3g ms, encrypted %.3g ms", plain.Latency*1e3, shared.Latency*1e3, sealed.Latency*1e3)
	if results, err = overShapedLink(ctx, o.rounds); err != nil {
		return err
	}
	on = byCarrier(results)
	r.row("raw TCP, shaped", gigabytes(on[transport.RawTCP]), "", "two hosts, %d Gbit/s", transportLink/1_000_000_000)
	for _, by := range []transport.Carrier{transport.Unencrypted, transport.Encrypted} {
		r.figure(fmt.Sprintf("%s ÷ raw TCP, shaped", by), on[by].OfRawTCP, target{want: 0.95}, "%s", gigabytes(on[by]))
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
