// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/distorch/distorch/internal/base/protocol"
)

func TestPodWaitsWhileThreeCoordinatorsAreUpgraded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logged strings.Builder
		outdated := []string{"c-2", "c-1", "c-0"}
		awaitProtocol(t.Context(), slog.New(slog.NewTextHandler(&logged, nil)), func(context.Context) (*protocol.Mismatch, error) {
			if len(outdated) == 0 {
				return nil, nil
			}
			next := outdated[0]
			outdated = outdated[1:]
			return protocol.Compare(next, 0, "gpu-1"), nil
		})
		if len(outdated) > 0 || strings.Count(logged.String(), "\n") != 1 || !strings.Contains(logged.String(), "upgrade distorch on c-2") {
			t.Errorf("the pod started before %v, and logged %q", outdated, logged.String())
		}
	})
}
