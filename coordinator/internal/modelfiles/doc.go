// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package modelfiles indexes the model files on the nodes: their names, copies that differ, and
// files that were replaced after they were deployed.
//
// The coordinator imports it. It does no I/O.
package modelfiles
