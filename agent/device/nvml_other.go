// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux || !cgo

package device

import "context"

const nvmlBuilt = false

// queryNVML returns an empty report, because go-nvml needs cgo and supports only Linux.
func queryNVML(context.Context) NVMLReport { return NVMLReport{} }
