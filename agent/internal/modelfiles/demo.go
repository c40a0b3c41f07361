// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/streamdemo"
)

// offerDemo writes the files of a built-in demo to Folders.BuiltIn if one of the names asks for
// it. The next scan announces them like any other file. Until then no list of models shows them.
func (m *Manager) offerDemo(names []string) error {
	if m.cfg.Demo == "" || m.cfg.Folders.BuiltIn == "" {
		return nil
	}
	isRequested := func(file string) bool {
		return slices.ContainsFunc(names, func(name string) bool { return naming.Match(file, name) > 0 })
	}
	files := map[string]string{}
	if isRequested(streamdemo.ModelFile) || isRequested(streamdemo.DecoderFile) {
		files = streamdemo.Files()
	}
	if isRequested(naming.BuiltInDemo) {
		files[naming.BuiltInDemo] = m.cfg.Demo
	}
	for name, content := range files {
		if err := m.writeBuiltIn(name, content); err != nil {
			return err
		}
	}
	return nil
}

func (m *Manager) writeBuiltIn(name, content string) error {
	m.folders.mu.Lock() // two requests must not replace the file during each other's scan
	defer m.folders.mu.Unlock()
	path := filepath.Join(m.cfg.Folders.BuiltIn, name)
	if info, err := os.Stat(path); err == nil && info.Size() == int64(len(content)) {
		return nil
	}
	if err := os.MkdirAll(m.cfg.Folders.BuiltIn, 0o700); err != nil {
		return err
	}
	return wholefile.Write(path, wholefile.Private, func(w io.Writer) error {
		_, err := io.WriteString(w, content)
		return err
	})
}
