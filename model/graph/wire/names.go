// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wire

import (
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Named converts a coordinator's list of models for package naming.
func Named(all []*pb.ModelStatus) []naming.Model {
	out := make([]naming.Model, 0, len(all))
	for _, m := range all {
		r := m.GetRecord()
		n := naming.Model{ID: r.GetId(), Name: r.GetName()}
		for _, c := range m.GetCopies() {
			n.Paths = append(n.Paths, c.GetPaths()...)
		}
		out = append(out, n)
	}
	return out
}
