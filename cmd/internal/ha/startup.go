// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/store"
)

const (
	// RetryInterval is the delay between attempts to reach a cluster that is still starting.
	RetryInterval = 500 * time.Millisecond
	// WarnInterval is the shortest time between two warnings about such a wait.
	WarnInterval    = 30 * time.Second
	maxWarnInterval = time.Hour
)

// AwaitStore calls open until etcd answers, because machines start in any order after a power cut.
// It logs the wait with exponential backoff.
func AwaitStore(ctx context.Context, log *slog.Logger, open func(context.Context) (*store.Store, error)) (*store.Store, error) {
	began := time.Now()
	warned, interval := time.Time{}, WarnInterval
	for {
		st, err := open(ctx)
		if !errors.Is(err, store.ErrUnavailable) {
			return st, err
		}
		if now := time.Now(); ctx.Err() == nil && (warned.IsZero() || now.Sub(warned) >= interval) {
			if !warned.IsZero() {
				interval = min(2*interval, maxWarnInterval)
			}
			log.Warn("waiting for the cluster's state", "for", now.Sub(began).Round(time.Second), "error", err)
			warned = now
		}
		if !backoff.Sleep(ctx, RetryInterval) || ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
	}
}
