// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/store"
)

// PlanningInputs converts a state for the searches of package reconcile.
func (c *Coordinator) PlanningInputs(st *store.State) reconcile.Snapshot { return c.snapshot(st) }

// LastUsed returns the revision at which a cache entry was last used, or 0 for another deployment.
func (c *Coordinator) LastUsed(st *store.State, deployment string) int64 {
	if use := c.cache.Use(st, st.Specs[deployment].Value); use != nil {
		return use.LastUsed
	}
	return 0
}
