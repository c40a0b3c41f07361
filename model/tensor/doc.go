// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package tensor defines dtypes, shapes and byte counts, and the exact conversions (dequantisation) from stored
// little-endian bytes to float32 and bfloat16.
//
// Any package may import it. It imports no other model package and does no I/O. All functions are pure and safe
// for concurrent use. Destinations belong to the caller.
package tensor
