// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// usage is what a process holds of things that may leak.
type usage struct {
	files, threads, children int
	left                     []string // files half written
}

// Of these a process may have more than it had after the first picture:
// connections to peers come and go.
const (
	moreFiles   = 60
	moreThreads = 30
)

func (w *world) measure() (map[string]usage, error) {
	all := map[string]usage{}
	for _, p := range w.c.Processes() {
		dir := fmt.Sprintf("/proc/%d", p.PID())
		files, err := os.ReadDir(dir + "/fd")
		if err != nil {
			return nil, err
		}
		threads, err := os.ReadDir(dir + "/task")
		if err != nil {
			return nil, err
		}
		u := usage{files: len(files), threads: len(threads)}
		for _, t := range threads {
			// A thread that has ended meanwhile has none.
			text, _ := os.ReadFile(dir + "/task/" + t.Name() + "/children")
			u.children += len(strings.Fields(string(text)))
		}
		err = filepath.WalkDir(filepath.Join(w.disks[p.Name].Path(), "data"), func(path string, d fs.DirEntry, err error) error {
			if err == nil && !d.IsDir() && strings.Contains(d.Name(), ".tmp") && !strings.Contains(path, "/etcd/") {
				u.left = append(u.left, d.Name())
			}
			return nil // files come and go
		})
		if err != nil {
			return nil, err
		}
		all[p.Name] = u
	}
	return all, nil
}

// beyond says what is more than there may be; "" if nothing is.
func (u usage) beyond(was usage) string {
	switch {
	case u.files > was.files+moreFiles:
		return fmt.Sprintf("%d open files, %d before", u.files, was.files)
	case u.threads > was.threads+moreThreads:
		return fmt.Sprintf("%d threads, %d before", u.threads, was.threads)
	case u.children > was.children:
		return fmt.Sprintf("%d processes, %d before", u.children, was.children)
	case len(u.left) > 0:
		return "files half written: " + strings.Join(u.left, ", ")
	}
	return ""
}
