// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"slices"

	"github.com/distorch/distorch/internal/base/devicename"
)

// WithoutExcluded returns the node without the devices that entries of the form NODE/DEVICE name. The node keeps its
// RAM for offloading. It is rejected if a GPU is excluded and no other GPU is left, so that its CPU does not take over.
func (n Node) WithoutExcluded(excludes []string) Node {
	list := devicename.List(excludes)
	isExcluded := func(d Device) bool { return list.HasDevice(string(n.ID), n.Name, d.ID) }
	hasExcluded := slices.ContainsFunc(n.Devices, isExcluded)
	if hasExcluded {
		n.Devices = slices.DeleteFunc(slices.Clone(n.Devices), isExcluded)
	}
	lacksGPU := list.HasGPUOf(string(n.ID), n.Name) && len(n.gpus()) == 0
	if n.Rejected.Kind == "" && (lacksGPU || hasExcluded && len(n.Devices) == 0) {
		n.Rejected = Reason{ReasonExcluded, "its usable devices are excluded"}
	}
	return n
}
