// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensor

import "github.com/distorch/distorch/internal/base/bytesize"

// Bytes is a number of bytes.
type Bytes int64

// Decimal units of Bytes.
const (
	KB Bytes = 1000
	MB       = 1000 * KB
	GB       = 1000 * MB
	TB       = 1000 * GB
)

// Binary units of Bytes.
const (
	KiB Bytes = 1 << 10
	MiB Bytes = 1 << 20
	GiB Bytes = 1 << 30
)

// String formats the size in decimal units with one decimal place: "512 B", "23.8 GB".
func (b Bytes) String() string { return bytesize.Decimal(int64(b), 999.95, bytesize.Exa) }
