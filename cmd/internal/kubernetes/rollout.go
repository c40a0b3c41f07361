// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"context"
	"log/slog"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/protocol"
)

// protocolCheckInterval is how often a waiting pod asks the coordinators for their protocol.
const protocolCheckInterval = 2 * time.Second

// awaitProtocol returns when no coordinator that answers speaks another protocol, or when ctx ends.
//
// A rolling upgrade replaces agents and coordinators at the same time. The node stays absent meanwhile, and every
// release lets prompts wait for an absent node. No readiness probe depends on the node's record, so neither rollout
// waits for the other.
func awaitProtocol(ctx context.Context, log *slog.Logger, compare func(context.Context) (*protocol.Mismatch, error)) {
	for isFirst := true; ; isFirst = false {
		mismatch, _ := compare(ctx) // The agent's start has its own wait for a coordinator.
		if mismatch == nil {
			return
		}
		if isFirst {
			log.Warn("waiting for the upgrade of the coordinators", "cause", mismatch.Text, "fix", mismatch.Fix)
		}
		if !backoff.Sleep(ctx, protocolCheckInterval) {
			return
		}
	}
}
