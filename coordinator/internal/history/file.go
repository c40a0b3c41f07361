// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/wholefile"
)

const (
	fileName      = "events.log"
	saveInterval  = 250 * time.Millisecond
	retryInterval = 10 * time.Second // after a failed write
	maxAppended   = 2 << 20          // bytes, before the file is compacted
	maxReadBytes  = 64 << 20         // more than a file can have
)

// line is the JSON of a line of the file, where its CRC-32 precedes it. A later line replaces an
// earlier one with the same record id.
type line struct {
	Record  *record           `json:"record,omitempty"`
	Cursors map[string]cursor `json:"cursors,omitempty"`
}

func checksum(data []byte) string { return fmt.Sprintf("%08x", crc32.ChecksumIEEE(data)) }

// File keeps a Log in an append-only file, which it compacts. It is not safe for concurrent use.
type File struct {
	history  *Log
	path     string
	log      *slog.Logger
	appended int  // bytes since the last compaction
	isIntact bool // false: the next write replaces the file
}

// Load reads the history in a folder into l. It skips and logs whatever it cannot read, because a
// coordinator must start without its history.
func Load(l *Log, dir string, log *slog.Logger) *File {
	f := &File{history: l, path: filepath.Join(dir, fileName), log: log}
	f.removeTemporaryFiles()
	data, err := readFile(f.path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn("cannot read the event history; starting a new one", "file", f.path, "error", err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	damaged := 0
	for text := range bytes.Lines(data) {
		var ln line
		sum, body, _ := bytes.Cut(bytes.TrimSpace(text), []byte(" "))
		if string(sum) != checksum(body) || json.Unmarshal(body, &ln) != nil {
			damaged++
			continue
		}
		if ln.Record != nil {
			ln.Record.decodeFacts()
			l.put(ln.Record)
		}
		for process, c := range ln.Cursors {
			l.advance(process, c)
		}
	}
	if damaged > 0 {
		log.Warn("skipped damaged lines of the event history", "file", f.path, "lines", damaged)
	}
	l.trim()
	l.notify()
	return f
}

// removeTemporaryFiles deletes the files of compactions that a crash interrupted.
func (f *File) removeTemporaryFiles() {
	dir := filepath.Dir(f.path)
	files, _ := os.ReadDir(dir) // a missing folder has none
	for _, file := range files {
		if strings.HasPrefix(file.Name(), "."+fileName+".") {
			_ = os.Remove(filepath.Join(dir, file.Name())) // the next start tries again
		}
	}
}

func readFile(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(io.LimitReader(file, maxReadBytes))
	return data, errors.Join(err, file.Close())
}

// Run saves changes until ctx ends, and once more then. While the disk refuses writes, the history
// continues in memory.
func (f *File) Run(ctx context.Context) {
	defer f.save()
	for ctx.Err() == nil {
		changed := f.history.Changed()
		if !f.save() {
			backoff.Sleep(ctx, retryInterval)
			continue
		}
		backoff.Sleep(ctx, saveInterval)
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// save writes the unsaved records, and reports whether the file is current.
func (f *File) save() bool {
	compact := !f.isIntact || f.appended > maxAppended
	lines := f.history.takeUnsaved(compact)
	if len(lines) == 0 {
		return true
	}
	err := f.write(lines, compact)
	f.isIntact = err == nil
	if isNew := f.history.setSaveError(err); isNew {
		f.log.Warn("cannot save the event history; it continues in memory until there is disk space", "file", f.path, "error", err)
	}
	return err == nil
}

func (f *File) write(lines []line, compact bool) error {
	var data []byte
	for _, ln := range lines {
		body, err := json.Marshal(ln)
		if err != nil {
			return err
		}
		data = fmt.Appendf(data, "%s %s\n", checksum(body), body)
	}
	if compact {
		f.appended = 0
		if err := os.MkdirAll(filepath.Dir(f.path), 0o700); err != nil {
			return err
		}
		return wholefile.Bytes(f.path, wholefile.Private, data)
	}
	file, err := os.OpenFile(f.path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	f.appended += len(data)
	_, err = file.Write(data)
	return errors.Join(err, file.Close())
}

// takeUnsaved returns the lines to append or, with all, those of a whole file. It returns nil if
// the file is current.
func (l *Log) takeUnsaved(all bool) []line {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.unsaved) == 0 && l.saveErr == nil {
		return nil
	}
	defer clear(l.unsaved)
	var lines []line
	if all {
		for _, r := range l.sorted() {
			lines = append(lines, line{Record: r})
		}
		return append(lines, line{Cursors: maps.Clone(l.cursors)})
	}
	for id := range l.unsaved {
		lines = append(lines, line{Record: l.records[id]})
	}
	// A torn write must not leave a cursor ahead of a missing record.
	slices.SortFunc(lines, func(a, b line) int { return cmp.Compare(a.Record.Sequence, b.Record.Sequence) })
	return lines
}

// setSaveError stores the result of a write, and reports whether writes have just begun to fail.
func (l *Log) setSaveError(err error) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	isNew := err != nil && l.saveErr == nil
	l.saveErr = err
	return isNew
}
