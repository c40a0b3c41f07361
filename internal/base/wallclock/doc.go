// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !chaosclock || !linux || !amd64

// Package wallclock moves the wall clock of a process in builds with the tag
// chaosclock, where cmd/distorch imports it; in all others it is empty.
package wallclock
