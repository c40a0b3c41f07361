// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package fetch downloads a list of models into a folder of this node before they are deployed,
// over HTTP or from another folder. Interrupted downloads resume. A file gets its final name only
// when it is complete and its SHA-256 matches.
//
// cmd/internal/assemble runs it beside the agent, and agent/catalog shows its progress. It must
// not import either of them, or the coordinator.
//
// For a file NAME the folder holds NAME.part (the downloaded bytes), NAME.fetching (a Note with
// the progress or the error) and NAME.sha256 (the verified digest, in the format of sha256sum).
// Only the holder of NAME.lock writes them, so several nodes may share a folder.
package fetch
