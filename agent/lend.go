// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/tensor"
)

// lending configures how device memory is lent to other programs.
func (a *Agent) lending() serve.Lending {
	return serve.Lending{
		Device: a.session,
		Bus:    a.rates.HostToDevice,
		GiveUp: a.stepCaches.GiveUp,
		Changed: func(device string, lent tensor.Bytes) {
			a.cfg.Events.Emit(event.MemoryLent{On: a.eventSource(), Device: device, Bytes: uint64(lent)})
		},
	}
}
