// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"errors"
	"runtime"
	"testing"
)

// eagerPair is a host with an open session to a region of another host.
type eagerPair struct {
	t      *testing.T
	a, b   *Host
	addr   string
	region *Region
	memory []byte
	link   *link
}

func newEagerPair(t *testing.T, opts ...RegionOption) *eagerPair {
	p := &eagerPair{t: t}
	p.a, p.b, p.addr = (&fixture{t: t, ca: newTestCA(t), rails: true}).pair(keepConnections, nil)
	p.region, p.memory = register(t, p.b, ChunkBytes, opts...)
	p.write(pattern(10, 0), 0)
	next(t, p.b.Completions())
	p.link, _ = p.a.linkTo(target{p.addr, "b"}, forWrites)
	return p
}

func (p *eagerPair) write(src []byte, step uint32) {
	p.t.Helper()
	if err := p.a.WriteImm(p.t.Context(), p.addr, "b", p.region.Key(), 0, [][]byte{src}, Immediate{Step: step}); err != nil {
		p.t.Fatal(err)
	}
}

// start repeats TryWrite until the link's senders are idle.
func (p *eagerPair) start(ctx context.Context, src []byte, step uint32) <-chan error {
	result := make(chan error, 1)
	for !p.a.TryWrite(ctx, p.addr, "b", p.region.Key(), src, Immediate{Step: step}, func(err error) { result <- err }) {
		runtime.Gosched()
	}
	return result
}

// wrapSocket replaces the non-blocking write of the current session.
func (p *eagerPair) wrapSocket(write func(inner func([]byte) int, b []byte) int) {
	p.link.mu.Lock()
	defer p.link.mu.Unlock()
	inner := p.link.eagerRail.writeNow
	p.link.eagerRail.writeNow = func(b []byte) int { return write(inner, b) }
}

func TestEagerWritesKeepTheirOrderOnAFullSocket(t *testing.T) {
	p := newEagerPair(t)
	p.wrapSocket(func(inner func([]byte) int, b []byte) int { return inner(b[:len(b)/2]) })
	for step := uint32(0); step < 20; step += 2 {
		result := p.start(t.Context(), pattern(maxEagerBytes, 1), step)
		large := pattern(ChunkBytes, uint64(step))
		p.write(large, step+1)
		if err := <-result; err != nil {
			t.Fatal(err)
		}
		for i := range uint32(2) {
			if got := next(t, p.b.Completions()).Imm.Step; got != step+i {
				t.Fatalf("completion %d, want %d", got, step+i)
			}
		}
		requireEqual(t, p.memory, large)
	}
}

func TestUnacknowledgedEagerWrite(t *testing.T) {
	for name, c := range map[string]struct {
		end  func(p *eagerPair, cancel func())
		want error
	}{
		"resumes on the next connection": {func(p *eagerPair, _ func()) { p.link.breakConnection() }, nil},
		"ends with its context":          {func(_ *eagerPair, cancel func()) { cancel() }, context.Canceled},
		"ends with its host":             {func(p *eagerPair, _ func()) { p.a.Close() }, ErrClosed},
	} {
		t.Run(name, func(t *testing.T) {
			p := newEagerPair(t)
			p.wrapSocket(func(_ func([]byte) int, b []byte) int { return len(b) }) // loses the frame
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			src := pattern(100, 2)
			result := p.start(ctx, src, 1)
			c.end(p, cancel)
			if err := <-result; !errors.Is(err, c.want) {
				t.Fatalf("result %v, want %v", err, c.want)
			}
			if c.want == nil {
				next(t, p.b.Completions())
				requireEqual(t, p.memory[:len(src)], src)
			}
		})
	}
}

func TestTryWriteRefusals(t *testing.T) {
	p := newEagerPair(t)
	if p.a.TryWrite(t.Context(), p.addr, "b", p.region.Key(), make([]byte, maxEagerBytes+1), Immediate{}, func(error) {}) {
		t.Error("a large write was started")
	}
	p.region.Deregister()
	if err := <-p.start(t.Context(), pattern(10, 1), 1); !errors.Is(err, ErrUnknownRegion) {
		t.Errorf("write to a deregistered region: %v", err)
	}
}

func TestSkipCompletions(t *testing.T) {
	p := newEagerPair(t, SkipCompletions(func(imm Immediate) bool { return imm.Step == 1 }))
	p.write(pattern(10, 1), 1)
	p.write(pattern(10, 2), 2)
	if got := next(t, p.b.Completions()).Imm.Step; got != 2 {
		t.Errorf("completion %d, want 2", got)
	}
}

func TestSharesMemory(t *testing.T) {
	for _, near := range []bool{false, true} {
		p := &eagerPair{t: t}
		p.a, p.b, p.addr = (&fixture{t: t, ca: newTestCA(t), rails: true, near: near}).pair(nil, nil)
		p.region, _ = register(t, p.b, 10)
		p.write(pattern(10, 1), 0)
		if got := p.a.SharesMemory(p.addr, "b"); got != near {
			t.Errorf("got %t, want %t", got, near)
		}
	}
}
