// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"errors"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestProbe(t *testing.T) { everyCarrier(t, testProbe) }

func testProbe(t *testing.T, f *fixture) {
	a, _, addr := f.pair(nil, nil)
	res, err := a.Probe(t.Context(), addr, "b")
	if err != nil {
		t.Fatal(err)
	}
	if res.RoundTrip <= 0 || res.BytesPerSecond <= 0 || res.Bytes == 0 || res.Elapsed <= 0 {
		t.Fatalf("%+v", res)
	}
	if f.fabric != nil && res.Carrier != RDMA {
		t.Errorf("by %q", res.Carrier)
	}
}

func TestProbeOfNobody(t *testing.T) { inVirtualTime(t, testProbeOfNobody) }

func testProbeOfNobody(t *testing.T, f *fixture) {
	ln := f.listen("127.0.0.1:0")
	addr := ln.Addr().String()
	ln.Close()
	a := f.host("a", nil, func(c *Config) { c.RedialFor = 50 * time.Millisecond })
	_, err := a.Probe(t.Context(), addr, "b")
	if _, ok := errors.AsType[ErrPeerUnreachable](err); !ok {
		t.Fatalf("got %v", err)
	}
}

// bucket is a token bucket on what a connection writes, in fake time.
type bucket struct {
	net.Conn
	mu    sync.Mutex
	rate  float64
	burst float64
	level float64
	at    time.Time
}

func (b *bucket) Write(p []byte) (int, error) {
	for i := 0; i < len(p); i += 4096 {
		piece := p[i:min(i+4096, len(p))]
		b.take(float64(len(piece)))
		if _, err := b.Conn.Write(piece); err != nil {
			return i, err
		}
	}
	return len(p), nil
}

func (b *bucket) take(n float64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	b.level = min(b.burst, b.level+b.rate*now.Sub(b.at).Seconds()) - n
	b.at = now
	if b.level < 0 {
		<-time.After(time.Duration(-b.level / b.rate * 1e9))
	}
}

func TestProbeSeesThroughTokenBuckets(t *testing.T) {
	parallel(t)
	for _, rate := range []float64{125e6, 12.5e6, 1.25e6} {
		inVirtualTime(t, func(t *testing.T, f *fixture) {
			f.host("b", f.listen(addrB), nil)
			a := f.host("a", nil, func(c *Config) {
				c.DialContext = func(ctx context.Context, addr string) (net.Conn, error) {
					raw, err := f.virtual.Dial(t.Context(), addr) // not as a probe, whose rate the network limits
					if err != nil {
						return nil, err
					}
					return &bucket{Conn: raw, rate: rate, burst: 1e6, level: 1e6, at: time.Now()}, nil
				}
			})
			begin := time.Now()
			res, err := a.Probe(t.Context(), addrB, "b")
			if err != nil {
				t.Fatal(err)
			}
			if r := res.BytesPerSecond / rate; r < 0.95 || r > 1.05 {
				t.Errorf("%.0f B/s measured as %.0f: %+v", rate, res.BytesPerSecond, res)
			}
			if d := time.Since(begin); d > 1300*time.Millisecond {
				t.Errorf("took %v", d)
			}
			synctest.Wait()
		})
	}
}
