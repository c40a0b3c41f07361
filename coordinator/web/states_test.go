// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"fmt"
	"testing"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/model/causal"
)

func TestMissingStateHasItsOwnCode(t *testing.T) {
	r := newRig(t)
	r.cluster.onForward = func(context.Context, int, *endpoint.Forward) error {
		return fmt.Errorf("stage 1: %w", causal.ErrMissingState)
	}
	if e := r.forward(map[string]string{"run": "r"}).failure(t); e.Code != "missing_state" || e.Code.Status() != 409 || len(r.cluster.forwards) != 1 {
		t.Errorf("got %+v after %d forwards, want missing_state after one", e, len(r.cluster.forwards))
	}
}
