// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"errors"
	"fmt"
	"path"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/coordinator/farm/queueview"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// holder is the dispatcher of a queue for one term, as etcd names it.
type holder struct {
	record   *pb.DispatcherRecord
	queue    string
	revision int64
	// conn is nil until it is needed, and guarded by Farm.mu. It is closed when the term ends, which
	// also ends the requests that were relayed to an unresponsive dispatcher.
	conn    *grpc.ClientConn
	isEnded bool
}

// end closes the connection to the holder. Farm.mu is held.
func (h *holder) end() {
	h.isEnded = true
	if h.conn != nil {
		_ = h.conn.Close() //nolint:errcheck // its calls report the failure
	}
}

// updateHolders applies a change of the dispatchers' records.
func (f *Farm) updateHolders(c store.Change[*pb.DispatcherRecord]) error {
	f.update(func() {
		next := map[string]*holder{}
		for queue, h := range f.holders {
			if !c.Reset {
				next[queue] = h
			}
		}
		for _, key := range c.Deleted {
			delete(next, path.Base(key))
		}
		for _, e := range c.Entries {
			queue := e.Part(1)
			if next[queue] = f.holders[queue]; next[queue] == nil || next[queue].revision != e.Revision {
				next[queue] = &holder{record: e.Value, queue: queue, revision: e.Revision}
			}
		}
		for queue, h := range f.holders {
			if next[queue] != h {
				h.end()
			}
		}
		f.holders, f.revision, f.wasOn = next, c.Revision, f.wasOn || len(next) > 0
	})
	return nil
}

func (f *Farm) forgetHolders() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, h := range f.holders {
		h.end()
	}
}

// clientOf returns the client for calls to a holder.
func (f *Farm) clientOf(h *holder) (_ pb.DispatcherClient, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if h.isEnded {
		return nil, errors.New("its term has ended")
	}
	if h.conn == nil {
		if h.conn, err = f.connect(h.record.GetCoordinator(), h.record.GetAddress()); err != nil {
			return nil, err
		}
	}
	return pb.NewDispatcherClient(h.conn), nil
}

// route says where requests go. Exactly one of term, remote and problem is set.
type route struct {
	term    *term
	remote  *holder
	problem error
	changed <-chan struct{} // closed when the route may be different
}

func (f *Farm) currentRoute() route {
	f.mu.Lock()
	defer f.mu.Unlock()
	r, h := route{changed: f.changed}, f.holders[f.queue]
	if f.listener == nil {
		h = preferredHolder(f.holders)
	}
	switch {
	case f.term != nil:
		r.term = f.term
	case h != nil && h.record.GetCoordinator() != f.cfg.Credentials.Self().ID:
		r.remote = h
	case f.problem != nil:
		r.problem = fmt.Errorf("coordinator %s cannot run the queue: %w", f.cfg.Name, f.problem)
	case f.listener != nil, f.revision == 0:
		r.problem = fmt.Errorf("coordinator %s is still opening the queue; retry in a few seconds", f.cfg.Name)
	case f.wasOn && h == nil:
		r.problem = errors.New("no coordinator runs the queue; start a coordinator that has comfy.listen")
	default:
		r.problem = queueview.ErrOff
	}
	return r
}

// preferredHolder returns the dispatcher for a coordinator without a queue of its own: that of a
// shared queue, or else the one that started last. It returns nil if there is none.
func preferredHolder(all map[string]*holder) (best *holder) {
	for _, h := range all {
		switch isShared := h.record.GetShared(); {
		case best == nil, isShared && !best.record.GetShared(), isShared == best.record.GetShared() && h.revision > best.revision:
			best = h
		}
	}
	return best
}
