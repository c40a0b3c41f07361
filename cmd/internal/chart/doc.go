// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package chart draws results as SVG files.
//
// The commands import it. It does no I/O, and its output is deterministic.
package chart
