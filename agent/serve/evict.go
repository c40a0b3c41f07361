// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"context"

	"github.com/distorch/distorch/model/tensor"
)

// CopyToRAM copies as many of the stage's resident weights to RAM as its plan allows, while it serves, so
// that a later eviction transfers nothing. The caller must not close the stage meanwhile.
func (h *Hosted) CopyToRAM(ctx context.Context) error {
	defer h.server.usage.work(h.session)() // forwards beside the copy do not calibrate the device
	h.stage.LimitRAMCopies(tensor.Bytes(h.plan.Stages[h.key.stage].UncopiedBytes))
	return h.stage.CopyToRAM(ctx)
}
