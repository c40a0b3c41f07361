// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

const maxJoinRetry = 3 * time.Second

// RetryJoin calls try with exponential backoff until it succeeds, fails with an error that is not
// temporary, or ctx ends. It logs the wait every WarnInterval.
func RetryJoin(ctx context.Context, log *slog.Logger, purpose string, isTemporary func(error) bool, try func() error) error {
	began, warned := time.Now(), time.Time{}
	for delay := RetryInterval; ; delay = min(delay*3/2, maxJoinRetry) {
		err := try()
		if err == nil || !isTemporary(err) {
			return err
		}
		if now := time.Now(); ctx.Err() == nil && now.Sub(warned) >= WarnInterval {
			log.Warn("waiting for a coordinator", "to", purpose, "for", now.Sub(began).Round(time.Second), "error", err)
			warned = now
		}
		if !backoff.Sleep(ctx, delay) {
			return fmt.Errorf("%s: %w", purpose, errors.Join(context.Cause(ctx), err))
		}
	}
}
