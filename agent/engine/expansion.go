// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package engine

import "github.com/distorch/distorch/model/tensor"

// ExpansionHolder is a Session that keeps device memory for dequantising weights. Pack
// allocates it on first use, and the session frees it with its last buffer.
type ExpansionHolder interface {
	// HeldExpansion returns the bytes of the device's account that this memory takes now.
	HeldExpansion() tensor.Bytes
}
