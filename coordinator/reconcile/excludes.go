// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"

	"github.com/distorch/distorch/internal/base/devicename"
)

// excludesDevice reports whether the deployment must not compute on a device.
func (s *Spec) excludesDevice(n *Node, device string) bool {
	return devicename.List(s.Excludes).Excludes(n.ID, n.Name, device)
}

// isLimitedOn reports whether the deployment may use only some GPUs of a node.
func (s *Spec) isLimitedOn(n *Node) bool {
	excludes := devicename.List(s.Excludes)
	return excludes.HasGPUOf(n.ID, n.Name) && !excludes.HasNode(n.ID, n.Name)
}

// mayShareDevice reports whether the excludes of two deployments leave them a common device.
func (w *reconciler) mayShareDevice(a, b *Spec) bool {
	if len(a.Excludes) == 0 || len(b.Excludes) == 0 {
		return true
	}
	for i := range w.nodes {
		n := &w.nodes[i]
		isCommon := func(d *Device) bool { return !a.excludesDevice(n, d.Name) && !b.excludesDevice(n, d.Name) }
		if slices.ContainsFunc(n.computingDevices(), isCommon) {
			return true
		}
	}
	return false
}
