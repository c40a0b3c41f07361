// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// hostCopier copies rows between a GPU and host memory during one forward. It uses the copy queue
// in both directions, so that computing waits only for the copies that it needs.
type hostCopier struct {
	session engine.Session
	memory  *memory
	copied  engine.Event // the last copy
	sends   chan pendingSend
	fail    context.CancelCauseFunc
	done    chan struct{}
}

// pendingSend is a send that waits for its bytes to reach host memory.
type pendingSend struct {
	copied engine.Event // 0 if it only follows the earlier sends
	send   func()
}

// maxPendingSends limits the sends that wait for their copies.
const maxPendingSends = 1024

// startCopier starts a hostCopier if the device needs one. The returned context ends when the
// copier stops or a copy fails.
func (m *Member) startCopier(parent context.Context) (context.Context, *hostCopier) {
	if m.memory.host == m.memory.window {
		return parent, nil
	}
	ctx, fail := context.WithCancelCause(parent)
	c := &hostCopier{session: m.session, memory: &m.memory, sends: make(chan pendingSend, maxPendingSends), fail: fail, done: make(chan struct{})}
	go c.deliver(ctx)
	return ctx, c
}

func (c *hostCopier) deliver(ctx context.Context) {
	defer close(c.done)
	for p := range c.sends {
		if ctx.Err() != nil {
			continue
		}
		if p.copied != 0 {
			if err := c.session.Wait(ctx, p.copied); err != nil {
				c.fail(err)
				continue
			}
		}
		p.send()
	}
}

// copyOut copies a range of the window to the host after event made, and then calls send.
func (c *hostCopier) copyOut(s shares.ByteRange, made engine.Event, send func()) {
	c.copied = c.session.Fetch(c.memory.host, s.At, c.memory.window, s.At, s.Bytes, made)
	c.sends <- pendingSend{c.copied, send}
}

// copyIn copies received ranges to the device. Work issued after the result waits for them.
func (c *hostCopier) copyIn(parts []shares.ByteRange, at tensor.Bytes, before stage.Issued) stage.Issued {
	c.upload(c.memory.host, parts, parts, at)
	return c.joinUploads(before)
}

// upload copies ranges of a member's host window to ranges of the same sizes on the device.
func (c *hostCopier) upload(source engine.Buffer, from, to []shares.ByteRange, at tensor.Bytes) {
	for k, s := range to {
		c.copied = c.session.Fetch(c.memory.window, s.At+at, source, from[k].At+at, s.Bytes)
	}
}

// joinUploads returns work that follows before and all uploads.
func (c *hostCopier) joinUploads(before stage.Issued) stage.Issued {
	return stage.Copied(c.session.Copy(c.memory.window, 0, c.memory.host, 0, 0, before.Event(), c.copied))
}

// end waits until all rows are sent and no copy is running. It returns the reason if rows were not
// sent.
func (c *hostCopier) end(ctx context.Context) error {
	if c == nil {
		return nil
	}
	close(c.sends)
	<-c.done
	err := context.Cause(ctx)
	c.fail(nil)
	_ = c.session.Wait(context.WithoutCancel(ctx), c.copied) // the next forward has the memory
	return err
}
