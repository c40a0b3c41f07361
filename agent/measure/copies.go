// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package measure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/buffers"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/model/tensor"
)

// Bus is how fast bytes come to a device from host memory and go back, in
// bytes/s.
type Bus struct{ HostToDevice, DeviceToHost float64 }

// Bounds of a copy that is timed: it grows until it takes long enough for its
// start not to count.
const (
	copyLeast = 1 * tensor.MiB
	copyMost  = 64 * tensor.MiB
	copyTime  = 20 * time.Millisecond
	copyTimes = 5
)

// Copies times copies between host memory and a device of its own memory. It
// takes up to 64 MiB of each.
func Copies(ctx context.Context, s engine.Session) (Bus, error) {
	var b Bus
	for _, way := range []struct {
		name string
		to   *float64
		back bool
	}{{"host to device", &b.HostToDevice, false}, {"device to host", &b.DeviceToHost, true}} {
		rate, err := grow(ctx, func(n tensor.Bytes) (*fetch, error) {
			if way.back {
				return newFetch(s, s.HostBuffer, s.Buffer, n)
			}
			return newFetch(s, s.Buffer, s.HostBuffer, n)
		})
		if err != nil {
			return b, fmt.Errorf("%s: %w", way.name, err)
		}
		*way.to = rate
	}
	return b, nil
}

// Peer times copies to a device from another one of the same engine, in
// bytes/s.
func Peer(ctx context.Context, to, from engine.Session) (float64, error) {
	return grow(ctx, func(n tensor.Bytes) (*fetch, error) {
		return newFetch(to, to.Buffer, from.Buffer, n)
	})
}

// busTime is how long Together copies.
const busTime = 100 * time.Millisecond

// Together times copies from host memory to several devices at a time, in bytes/s of
// all: what their cards share of the host's bus. It takes up to 16 MiB of each.
func Together(ctx context.Context, sessions []engine.Session) (float64, error) {
	n := copyMost / 4
	var copies []*fetch
	defer func() {
		for _, f := range copies {
			f.memory.Free()
		}
	}()
	for _, s := range sessions {
		f, err := newFetch(s, s.Buffer, s.HostBuffer, n)
		if err != nil {
			return 0, err
		}
		copies = append(copies, f)
	}
	for _, f := range copies { // touches memory for the first time
		if took, err := f.seconds(ctx, copyLeast); err != nil {
			return 0, err
		} else if took > copyTime.Seconds() {
			n = copyLeast
		}
	}
	for _, f := range copies {
		if _, err := f.seconds(ctx, n); err != nil {
			return 0, err
		}
	}
	rates, errs := make([]float64, len(copies)), make([]error, len(copies))
	var group sync.WaitGroup
	for i, f := range copies {
		group.Go(func() {
			watch, took := stopwatch.Start(), time.Duration(0)
			for done := tensor.Bytes(0); took < busTime && errs[i] == nil; {
				_, errs[i] = f.seconds(ctx, n)
				done += n
				took = watch.Elapsed()
				rates[i] = float64(done) / took.Seconds()
			}
		})
	}
	group.Wait()
	all := 0.0
	for _, r := range rates {
		all += r
	}
	return all, errors.Join(errs...)
}

// fetch is a copy between two buffers.
type fetch struct {
	session  engine.Session
	dst, src engine.Buffer
	memory   buffers.Set
}

// newFetch allocates n bytes with dst and with src, for copies in session s.
func newFetch(s engine.Session, dst, src func(tensor.Bytes) (engine.Buffer, error), n tensor.Bytes) (*fetch, error) {
	f := &fetch{session: s}
	f.dst, f.src = f.memory.Take(dst, n), f.memory.Take(src, n)
	if err := f.memory.Err; err != nil {
		f.memory.Free()
		return nil, err
	}
	return f, nil
}

func (f *fetch) seconds(ctx context.Context, n tensor.Bytes) (float64, error) {
	watch := stopwatch.Start()
	// The buffers are freed afterwards, so what was issued has to end.
	err := f.session.Wait(context.WithoutCancel(ctx), f.session.Fetch(f.dst, 0, f.src, 0, n))
	return max(watch.Elapsed().Seconds(), 1e-9), err
}

// grow doubles a copy until it takes long enough, and times that one.
func grow(ctx context.Context, open func(tensor.Bytes) (*fetch, error)) (float64, error) {
	rate := 0.0
	for n := copyLeast; ; n *= 4 {
		f, err := open(n)
		if errors.Is(err, engine.ErrNoMemory) && rate > 0 {
			return rate, nil
		}
		if err != nil {
			return 0, err
		}
		var enough bool
		rate, enough, err = f.rate(ctx, n)
		f.memory.Free()
		if err != nil || enough || n >= copyMost {
			return rate, err
		}
	}
}

// rate returns the bytes/s of the fastest of some copies, and whether that copy took long enough. The first copy also
// touches the memory, and other programs can only delay a copy. A slow link gets only two copies.
func (f *fetch) rate(ctx context.Context, n tensor.Bytes) (rate float64, enough bool, err error) {
	fastest := math.Inf(1)
	for i := range 1 + copyTimes {
		seconds, err := f.seconds(ctx, n)
		if err != nil || ctx.Err() != nil {
			return 0, false, cmp.Or(err, context.Cause(ctx))
		}
		if fastest = min(fastest, seconds); i > 0 && fastest > 2*copyTimes*copyTime.Seconds() {
			break
		}
	}
	return float64(n) / fastest, fastest >= copyTime.Seconds(), nil
}
