// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// announceArrival records that this node is calibrating and will register soon, so that plans wait
// for it. The link record keeps the previous process's measurements until then.
func (a *Agent) announceArrival(ctx context.Context, lease *store.Lease) error {
	r := &pb.LinkRecord{}
	if last, err := store.Get(ctx, a.cfg.Store, store.LinkKey(a.ID())); err == nil {
		r = last.Value
	}
	r.Node, r.Name, r.MeasuringUnix = a.ID(), a.cfg.Credentials.Self().Name, time.Now().Unix()
	err := store.PutLeased(ctx, lease, store.LinkKey(a.ID()), r)
	if err == nil || ctx.Err() != nil || errors.Is(err, store.ErrDenied) {
		return err
	}
	a.log.Warn("not told the cluster that this node comes", "error", err)
	return nil
}

// progress reports how far the calibration at startup is. Devices are measured one at a time.
type progress struct {
	callback       func(device string, done, programs int) // may be nil
	device         string
	done, programs int
}

func (p *progress) begin(device string, programs int) {
	p.device, p.done, p.programs = device, 0, programs
	p.report()
}

func (p *progress) step() {
	p.done++
	p.report()
}

func (p *progress) report() {
	if p.callback != nil {
		p.callback(p.device, p.done, p.programs)
	}
}
