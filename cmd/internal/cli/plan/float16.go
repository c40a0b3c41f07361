// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"fmt"
	"io"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/header"
)

// noteF16 warns if a plan in f16 is for a model that a cluster would refuse in that dtype.
func noteF16(w io.Writer, m planner.Model) {
	var params arch.Params // nil for a family of a newer build
	switch m := m.(type) {
	case *planner.Published:
		params = m.Params()
	case *header.Model:
		params = m.Params
	case *loraModel:
		params = m.Params
	}
	if params == nil {
		return
	}
	if err := families.CheckF16(params.Build(arch.Options{}).Arch); err != nil {
		_, _ = fmt.Fprintf(w, "this plan cannot be deployed: %v\n", err) // A note must not fail the command.
	}
}
