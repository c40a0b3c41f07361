// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package disk computes how much disk space downloaded model files may use.
//
// agent/weights, agent/fetch and the commands import this package. It is pure and imports nothing of distorch.
package disk

// kept is the part of a disk's free bytes that stays free: the node's own files, and what
// else writes there, need room to grow.
const kept = 10

// Spare is how many bytes more may be brought to a disk that has free bytes left; brought
// are those of them that were taken so before. Below 0: too many were.
func Spare(free, brought int64) int64 { return free - (free+brought)/kept }

// MinFree returns the bytes that copies leave free on a disk of a size: keepFree, or a tenth of a small disk.
func MinFree(keepFree, size int64) int64 { return min(keepFree, size/kept) }
