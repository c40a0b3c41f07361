// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"fmt"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"google.golang.org/grpc"
)

// compactor frees space in an embedded server. etcd counts old revisions and free pages towards its quota. At
// the quota it refuses all writes until it has been compacted and defragmented, and its alarm cleared.
type compactor struct {
	quota int64

	mu   sync.Mutex
	at   int64 // revision of the last cleaning
	full bool  // after it
}

// hasSpace reports whether less than three quarters of the quota are used.
func (u *compactor) hasSpace(e *embed.Etcd) bool { return e.Server.Backend().Size() < u.quota/4*3 }

// compact discards old revisions, defragments the file and clears the alarm. Watches that lag behind read
// everything again.
func (u *compactor) compact(ctx context.Context, e *embed.Etcd) error {
	u.mu.Lock()
	defer u.mu.Unlock()
	switch {
	case u.full && e.Server.KV().Rev() == u.at:
		return nil // nothing was deleted since
	case len(e.Server.Alarms()) == 0 && u.hasSpace(e):
		return nil // somebody else did
	}
	_, err := e.Server.Compact(ctx, &pb.CompactionRequest{Revision: e.Server.KV().Rev(), Physical: true})
	if err != nil && !errors.Is(err, mvcc.ErrCompacted) {
		return fmt.Errorf("compact etcd: %w", err)
	}
	if err := e.Server.Defragment(); err != nil {
		return fmt.Errorf("defragment etcd: %w", diskError(err))
	}
	for _, a := range e.Server.Alarms() {
		if a.Alarm != pb.AlarmType_NOSPACE {
			continue
		}
		if _, err := e.Server.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: a.MemberID, Alarm: a.Alarm}); err != nil {
			return fmt.Errorf("clear etcd's alarm: %w", err)
		}
	}
	u.at, u.full = e.Server.KV().Rev(), !u.hasSpace(e)
	return nil
}

// unary tries a request that found no room a second time, after a cleaning.
func (u *compactor) unary(running func() *embed.Etcd) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		out, err := next(ctx, req)
		e := running()
		if e == nil || !errors.Is(err, rpctypes.ErrGRPCNoSpace) {
			return out, err
		}
		if cleaning := u.compact(context.WithoutCancel(ctx), e); cleaning != nil {
			return nil, err
		}
		return next(ctx, req)
	}
}
