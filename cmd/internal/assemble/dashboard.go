// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"github.com/distorch/distorch/coordinator/web"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/store"
)

// newDashboard collects what the dashboard needs from a coordinator's parts.
func (c Coordinator) newDashboard(st *store.Store, journal *event.Journal) web.Dashboard {
	return web.Dashboard{
		Store:   st,
		Journal: journal,
	}
}
