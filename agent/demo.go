// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/internal/wholefile"
	"github.com/distorch/distorch/model/naming"
)

// offerDemo writes the built-in demo checkpoint to Folders.BuiltIn if one of the names asks for
// it. The next scan announces it like any other file. Until then no list of models shows it.
func (a *Agent) offerDemo(names []string) error {
	isDemo := func(name string) bool { return naming.Match(naming.BuiltInDemo, name) > 0 }
	if a.cfg.Demo == "" || a.cfg.Folders.BuiltIn == "" || !slices.ContainsFunc(names, isDemo) {
		return nil
	}
	a.folders.mu.Lock() // two requests must not replace the file under each other's look
	defer a.folders.mu.Unlock()
	path := filepath.Join(a.cfg.Folders.BuiltIn, naming.BuiltInDemo)
	if info, err := os.Stat(path); err == nil && info.Size() == int64(len(a.cfg.Demo)) {
		return nil
	}
	if err := os.MkdirAll(a.cfg.Folders.BuiltIn, 0o700); err != nil {
		return err
	}
	return wholefile.Write(path, wholefile.Private, func(w io.Writer) error {
		_, err := io.WriteString(w, a.cfg.Demo)
		return err
	})
}
