// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package peers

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

// MeasureTransport compares the transport with raw TCP and Go's TLS in the same round: on loopback, as `distorch bench
// transport` does, and over a rate-limited link.
func MeasureTransport(ctx context.Context, o *harness.Options, r *harness.Report) error {
	none := func(int64, int64) {}
	results, err := linkbench.Here(ctx, o.Rounds, none)
	if err != nil {
		return err
	}
	on := byCarrier(results)
	raw, tls, encrypted := on[transport.RawTCP], on[linkbench.GoTLS], on[transport.Encrypted]
	r.Row("raw TCP on loopback", gigabytes(raw), "", "64 MiB at a time; %.3g ms for 1 MiB with its answer", raw.Latency*1e3)
	for _, carrier := range []transport.Carrier{transport.Unencrypted, transport.Encrypted} {
		r.Ratio(fmt.Sprintf("%s ÷ raw TCP", carrier), on[carrier].OfRawTCP, "%s", gigabytes(on[carrier]))
	}
	r.Figure("encrypted ÷ Go's TLS", encrypted.OfRawTCP/tls.OfRawTCP, harness.Target{Want: 1.7}, "%s", gigabytes(tls))
	if results, err = overShapedLink(ctx, o.Rounds); err != nil {
		return err
	}
	on = byCarrier(results)
	r.Row("raw TCP, shaped", gigabytes(on[transport.RawTCP]), "", "two hosts, %d Gbit/s", transportLink/1_000_000_000)
	encrypted = on[transport.Encrypted]
	r.Ratio("encrypted ÷ raw TCP, shaped", encrypted.OfRawTCP, "%s", gigabytes(encrypted))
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
		[]transport.Carrier{transport.Encrypted}, rounds, func(int64, int64) {})
}

func byCarrier(all []linkbench.Result) map[transport.Carrier]linkbench.Result {
	by := map[transport.Carrier]linkbench.Result{}
	for _, r := range all {
		by[r.Carrier] = r
	}
	return by
}

func gigabytes(r linkbench.Result) string { return fmt.Sprintf("%.3g GB/s", r.BytesPerSecond/1e9) }
