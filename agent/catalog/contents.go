// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/internal/base/fileid"
	"github.com/distorch/distorch/model/checkpoint"
)

const (
	// timestampResolution is that of the coarsest file system, FAT.
	timestampResolution = 2 * time.Second
	// rereadInterval limits the age of cached contents, because some file systems do not update a folder's times.
	rereadInterval = time.Hour
)

// file is a checkpoint's file, or its first part.
type file struct {
	path string
	size int64 // bytes when its folder was read; only orders the files
}

// folderStamp changes when a folder gains or loses an entry.
type folderStamp struct {
	inode             uint64
	modified, changed int64
}

// contents caches the entries of one folder, as paths.
type contents struct {
	stamp folderStamp
	since time.Time // when the stamp was first seen
	// isSettled is set if any change after the reading must give another stamp.
	isSettled bool
	entries   int // of every type

	files   []file
	beside  []string // see Listing.Beside
	folders []string
	links   []string // to folders, or broken
	notes   []string // of downloads
}

// readContents returns a folder's entries. With trustsTimes it returns cached, which may be nil, if the
// folder's times are unchanged. Otherwise it takes only the sizes of files from cached.
func readContents(dir string, info fs.FileInfo, cached *contents, trustsTimes bool) (*contents, error) {
	now := time.Now()
	c := &contents{stamp: folderStamp{modified: info.ModTime().UnixNano()}, since: now}
	c.stamp.inode, c.stamp.changed = fileid.Read(dir, info)
	if cached != nil && cached.stamp == c.stamp {
		if trustsTimes && cached.isSettled && !slices.ContainsFunc(cached.links, isRegular) {
			return cached, nil
		}
		c.since = cached.since // A file server's clock may be ahead.
	}
	entries, err := os.ReadDir(dir)
	if err != nil && len(entries) == 0 {
		return nil, err
	}
	c.isSettled = err == nil && max(now.Sub(info.ModTime()), now.Sub(c.since)) > timestampResolution
	c.entries = len(entries)
	for _, e := range entries {
		path, i := filepath.Join(dir, e.Name()), len(c.files)
		if !trustsTimes && cached != nil && i < len(cached.files) && cached.files[i].path == path && e.Type().IsRegular() {
			c.files = append(c.files, cached.files[i])
		} else {
			c.add(path, e)
		}
	}
	return c, nil
}

func (c *contents) add(path string, e fs.DirEntry) {
	if !e.IsDir() && e.Type()&(fs.ModeSymlink|fs.ModeIrregular) != 0 { // Junctions of Windows are irregular.
		info, err := os.Stat(path)
		if err != nil || info.IsDir() {
			c.links = append(c.links, path)
			return
		}
		e = fs.FileInfoToDirEntry(info)
	}
	switch {
	case e.IsDir():
		c.folders = append(c.folders, path)
	case !e.Type().IsRegular():
	case checkpoint.IsCheckpointName(path):
		if info, err := e.Info(); err == nil {
			c.files = append(c.files, file{path, info.Size()})
		}
	default:
		if _, _, ok := fetch.Noted(path); ok {
			c.notes = append(c.notes, path)
		} else if otherEnding(path) {
			c.beside = append(c.beside, path)
		}
	}
}

func (c *contents) hasSameFiles(o *contents) bool {
	return c == o || slices.Equal(c.files, o.files) && slices.Equal(c.beside, o.beside)
}

func isRegular(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular()
}
