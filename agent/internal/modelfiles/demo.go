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
)

// offerDemo writes the built-in demo checkpoint to Folders.BuiltIn if one of the names asks for
// it. The next scan announces it like any other file. Until then no list of models shows it.
func (m *Manager) offerDemo(names []string) error {
	isDemo := func(name string) bool { return naming.Match(naming.BuiltInDemo, name) > 0 }
	if m.cfg.Demo == "" || m.cfg.Folders.BuiltIn == "" || !slices.ContainsFunc(names, isDemo) {
		return nil
	}
	m.folders.mu.Lock() // two requests must not replace the file under each other's look
	defer m.folders.mu.Unlock()
	path := filepath.Join(m.cfg.Folders.BuiltIn, naming.BuiltInDemo)
	if info, err := os.Stat(path); err == nil && info.Size() == int64(len(m.cfg.Demo)) {
		return nil
	}
	if err := os.MkdirAll(m.cfg.Folders.BuiltIn, 0o700); err != nil {
		return err
	}
	return wholefile.Write(path, wholefile.Private, func(w io.Writer) error {
		_, err := io.WriteString(w, m.cfg.Demo)
		return err
	})
}
