// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package weights

import "github.com/distorch/distorch/model/tensor"

// needSpace leaves it to the write to fail.
func needSpace(string, tensor.Bytes) error { return nil }
