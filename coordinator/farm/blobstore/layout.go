// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

// The parts of the farm's keys that several packages must agree on. They are a stored format.
const (
	// BodyPrefix starts the keys of the bodies of prompts.
	BodyPrefix = "bodies/"
	// HistoryPrefix starts the keys of history entries.
	HistoryPrefix = "history/"
	// BatchPrefix starts the keys of the definitions and the results of batches.
	BatchPrefix = "batches/"
	// WorkerPrefix starts the keys of the last known node classes of workers.
	WorkerPrefix = "workers/"
	// FilesPrefix starts the keys of uploads and results, and of the data about them.
	FilesPrefix = "files/"
	// RecordFolder follows FilesPrefix in the key of a file's record, which holds its digest and its owner.
	RecordFolder = "records/"
	// TombstoneFolder follows FilesPrefix in the key of a tombstone, which keeps a name from being used again.
	TombstoneFolder = "evicted/"
)
