// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

// RunsRecordedModels reports whether a registered node has a device that computes recorded graphs.
func (c *Coordinator) RunsRecordedModels() bool {
	st := c.state.Latest()
	if st == nil {
		return false
	}
	for _, node := range st.Nodes {
		for _, device := range node.Value.GetDevices() {
			if device.GetRecordingVersion() > 0 {
				return true
			}
		}
	}
	return false
}
