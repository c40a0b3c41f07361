// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import "slices"

// GPU is the device that a child selects and verifies. The node pack's workers/protocol/gpu_choice.py reads it.
type GPU struct {
	Name  string `json:"name"` // such as cuda:1
	Kind  string `json:"kind"`
	Model string `json:"model"`
	UUID  string `json:"uuid"` // empty if it has none
}

// DescribeGPU returns nil for a device that is no GPU. An engine reports a device's name in place of a missing UUID.
func DescribeGPU(name, kind, model, uuid string) *GPU {
	if !slices.Contains([]string{"cuda", "rocm", "xpu", "mps"}, kind) {
		return nil
	}
	if uuid == name {
		uuid = ""
	}
	return &GPU{Name: name, Kind: kind, Model: model, UUID: uuid}
}
