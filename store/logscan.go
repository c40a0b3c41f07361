// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"bytes"
	"encoding/binary"
	"os"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// logScan describes the readable part of a write-ahead log. etcd takes a damaged length field or a zeroed sector
// for an interrupted write, and drops all later records without an error. A scan finds that before etcd starts.
type logScan struct {
	lastIndex uint64 // the highest Raft index of an entry or a snapshot
	offset    int64  // where reading stopped, in the last file that was read
}

// scanLogs reads the log files, the oldest first, up to the first unreadable record.
func scanLogs(paths []string) (scan logScan, err error) {
	files := make([]fileutil.FileReader, len(paths))
	for i, path := range paths {
		f, err := os.Open(path)
		if err != nil {
			return scan, err
		}
		defer f.Close()
		files[i] = fileutil.NewFileReader(f)
	}
	decoder := wal.NewDecoder(files...)
	for record := new(walpb.Record); decoder.Decode(record) == nil; {
		if record.GetType() == wal.CrcType {
			decoder.UpdateCRC(record.GetCrc())
		}
		scan.lastIndex = max(scan.lastIndex, raftIndex(record))
	}
	scan.offset = decoder.LastOffset()
	return scan, nil
}

// raftIndex returns the index of an entry or a snapshot, and 0 for any other record.
func raftIndex(record *walpb.Record) uint64 {
	var indexed interface {
		proto.Message
		GetIndex() uint64
	}
	switch record.GetType() {
	case wal.EntryType:
		indexed = new(raftpb.Entry)
	case wal.SnapshotType:
		indexed = new(walpb.Snapshot)
	default:
		return 0
	}
	if proto.Unmarshal(record.GetData(), indexed) != nil {
		return 0
	}
	return indexed.GetIndex()
}

// isLogWhole reports whether a log file can be read to its end, except for one partly written last record.
func isLogWhole(path string) bool {
	scan, err := scanLogs([]string{path})
	if err != nil {
		return false
	}
	raw, err := os.ReadFile(path)
	if err != nil || scan.offset > int64(len(raw)) {
		return false
	}
	const lengthBytes, lengthMask = 8, 1<<56 - 1 // the top byte of the length field counts padding
	rest := raw[scan.offset:]
	written := len(bytes.TrimRight(rest, "\x00")) // etcd preallocates its logs with zeros
	if written <= lengthBytes {
		return true
	}
	length := binary.LittleEndian.Uint64(rest) & lengthMask
	return length <= uint64(len(rest)) && uint64(written-lengthBytes) <= length
}
